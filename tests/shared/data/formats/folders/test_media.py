"""Covers directories of real image and audio files."""

from __future__ import annotations

import importlib.util
import wave
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output
from PIL import ExifTags, Image

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset, complete_inputs, load
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Task
from tests.shared.data.examples import card, write_image

NAMES = ("dog", "cat", "bird")
RED = np.broadcast_to(np.array([255, 0, 0], np.uint8), (90, 120, 3))


def write_wav(path: Path, samples: Any, rate: int = 8000) -> None:
    values = np.asarray(samples, "<i2").reshape(len(samples), -1)
    path.parent.mkdir(parents=True, exist_ok=True)
    with wave.open(str(path), "wb") as file:
        file.setparams((values.shape[1], 2, rate, 0, "NONE", ""))
        file.writeframes(values.tobytes())


def read(directory: Path, *model_shape: int, **settings: Any) -> Dataset:
    return load(DataConfig(path=directory, **settings), card(shape=model_shape, class_names=NAMES))


@pytest.mark.parametrize(
    ("shape", "pixel"),
    [((6, 8, 3), [1, 0, 0]), ((6, 8, 1), 76 / 255), ((6, 8), 76 / 255), ((3, 6, 8), [[[1]], [[0]], [[0]]])],
)
def test_images_of_any_size_and_format_get_the_models_shape(tmp_path: Path, shape: Any, pixel: Any) -> None:
    write_image(tmp_path / "cat/a.png", RED[:5])
    write_image(tmp_path / "cat/monday/b.JPG", RED)
    write_image(tmp_path / "dog/c.gif", RED)
    x, y = read(tmp_path, *shape).batch(np.arange(3))
    np.testing.assert_allclose(x, np.broadcast_to(pixel, (3, *shape)), atol=0.01)
    assert sorted(y) == [0, 1, 1]


def test_image_is_rotated_according_to_exif_orientation(tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    write_image(tmp_path / "0/a.png", np.array([[10, 20], [30, 40]], np.uint8), exif=exif)
    assert read(tmp_path, 2, 2).x.tolist() == [[[30, 10], [40, 20]]]


def test_16_bit_image_keeps_its_values_and_mixed_depths_are_rejected(tmp_path: Path) -> None:
    write_image(tmp_path / "0/a.png", np.full((2, 2), 30_000, np.uint16))
    assert read(tmp_path, 2, 2).batch(np.arange(1))[0].tolist() == [[[30_000] * 2] * 2]
    write_image(tmp_path / "0/b.png", RED)
    with pytest.raises(DataError, match="bit depth"):
        read(tmp_path, 2, 2)


def test_images_are_resized_to_64_pixels_without_a_model(tmp_path: Path) -> None:
    write_image(tmp_path / "cat/a.png", RED)
    data = load(DataConfig(path=tmp_path))
    assert (data.x.shape, data.names) == ((1, 64, 64, 3), ("cat",))


def test_unusable_media_files_are_skipped_and_counted(tmp_path: Path) -> None:
    (tmp_path / "cat").mkdir()
    with pytest.raises(DataError, match="without images, audio files"):
        read(tmp_path, 2, 2)
    for name in ("half.png", "notes.txt", ".hidden.png"):
        (tmp_path / "cat" / name).write_bytes(b"\x89PNG")
    with pytest.raises(DataError, match=r"cat/half\.png cannot be decoded"):
        read(tmp_path, 2, 2)
    for name in "abc":
        write_image(tmp_path / f"cat/{name}.png", RED)
    skipped, ignored = read(tmp_path, 2, 2).notes
    assert skipped.startswith(f"skipped 1 unusable of 4 examples, such as {tmp_path}/cat/half.png")
    assert ignored.endswith("cat/notes.txt")


def test_only_an_autoencoder_takes_files_without_a_class(tmp_path: Path) -> None:
    write_image(tmp_path / "a.png", RED)
    write_image(tmp_path / "normal/b.png", RED)
    with pytest.raises(DataError, match=r"a\.png has no class"):
        read(tmp_path, 2, 2)
    autoencoder = with_output(card(), task=Task.RECONSTRUCTION, classes=0, shape=(2, 2, 1))
    assert load(DataConfig(path=tmp_path), autoencoder).y.shape == (2, 0)


@pytest.mark.parametrize("shape", [(4,), (4, 1), (1, 4)])
def test_recordings_are_mixed_down_and_cut_or_padded(tmp_path: Path, shape: Any) -> None:
    write_wav(tmp_path / "bird/long.wav", np.arange(9)[:, None] * [1024, 3072])
    write_wav(tmp_path / "dog/short.wav", [-32768, 16384])
    data = read(tmp_path, *shape)
    clips = sorted(zip(data.y.tolist(), (16 * data.x.reshape(3, 4)).tolist(), strict=True))
    assert clips == [(0, [-16, 8, 0, 0]), (2, [0, 1, 2, 3]), (2, [4, 5, 6, 7])]
    assert data.notes[0].startswith("1 of 2 recordings are too short")


def spectrum(x: Any, y: Any) -> tuple[Any, Any]:
    return np.abs(np.fft.rfft(x[..., 0])), y


def test_a_processing_function_gets_clips_of_the_configured_shape(tmp_path: Path) -> None:
    write_wav(tmp_path / "bird/a.wav", [16384, -16384] * 9)
    data = read(tmp_path, 5, shape=(8,), processing=f"{__name__}:spectrum")
    np.testing.assert_allclose(data.x, [[0, 0, 0, 0, 4]] * 2, atol=1e-6)


def test_recording_with_wrong_sample_rate_or_channel_count_is_rejected(tmp_path: Path) -> None:
    write_wav(tmp_path / "dog/a.wav", [1] * 8)
    with pytest.raises(DataError, match="sample rate of 8000 Hz, expected 16000 Hz"):
        read(tmp_path, 4, sample_rate=16_000)
    with pytest.raises(DataError, match="expected 2 channels, found 1"):
        read(tmp_path, 4, 2)
    write_wav(tmp_path / "dog/b.wav", [1] * 8, rate=44_100)
    with pytest.raises(DataError, match="sample rate"):
        read(tmp_path, 4)


def test_missing_image_library_error_names_the_extra_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_image(tmp_path / "cat/a.png", RED)
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(DataError, match=r"pip install 'fleetfed\[images\]'"):
        load(DataConfig(path=tmp_path))


def test_thumbnails_and_a_link_to_itself_add_no_examples(tmp_path: Path) -> None:
    write_image(tmp_path / "cat/a.png", RED)
    write_image(tmp_path / "cat/@eaDir/a.png/THUMB.png", RED)
    (tmp_path / "cat/cat").symlink_to(tmp_path / "cat")
    assert len(read(tmp_path, 2, 2)) == 1


def test_directory_with_a_decomposed_accent_is_its_class(tmp_path: Path) -> None:
    write_image(tmp_path / "Scho\u0308n/a.png", RED)
    assert load(DataConfig(path=tmp_path), card(class_names=("a", "sch\u00f6n", "c"))).y.tolist() == [1]


def test_recordings_must_have_the_rate_in_the_card(tmp_path: Path) -> None:
    write_wav(tmp_path / "dog/a.wav", [1] * 8, rate=48_000)
    model = card(shape=(4,), class_names=NAMES, sample_rate=16_000)
    for config in (DataConfig(path=tmp_path), DataConfig(path=tmp_path, sample_rate=48_000)):
        with pytest.raises(DataError, match="sample rate of 48000 Hz, expected 16000 Hz"):
            load(config, model)
    resampling = DataConfig(path=tmp_path, sample_rate=48_000, shape=(6,), processing=f"{__name__}:spectrum")
    assert len(load(resampling, model)) == 1


@pytest.mark.parametrize("shape", [(1600,), (49, 40), (49, 10, 1)])
def test_a_model_that_takes_features_gets_advice_on_processing(tmp_path, shape):
    write_wav(tmp_path / "dog/a.wav", [9000] * 8000)
    trained = replace(card(shape=shape, class_names=NAMES), has_strict_inputs=True, has_fixed_inputs=True)
    with pytest.raises(DataError, match=r"features such as MFCCs.*--processing") as caught:
        load(DataConfig(path=tmp_path), trained)
    assert "--sample-rate" not in str(caught.value)
    (tmp_path / "f.py").write_text(f"import numpy\ndef f(x, y): return numpy.resize(x, (len(x), *{shape})), y")
    data = load(DataConfig(path=tmp_path, processing=f"{tmp_path}/f.py:f"), trained)
    assert data.x.shape == (1, *shape)
    assert "--sample-rate" not in " ".join(data.notes)


def test_only_an_untrained_model_takes_its_rate_from_the_recordings(tmp_path: Path) -> None:
    write_wav(tmp_path / "dog/a.wav", [9000] * 4000)
    config, earlier = DataConfig(path=tmp_path), card(shape=(4000,), class_names=NAMES)
    assert "--sample-rate" in load(config, earlier).notes[0]
    assert complete_inputs(earlier, config) == earlier
    untrained = replace(earlier, has_strict_inputs=True)
    assert complete_inputs(untrained, config).inputs[0].sample_rate == 8000
    trained = replace(untrained, has_fixed_inputs=True)
    with pytest.raises(DataError, match=r"have 8000 Hz.*--sample-rate"):
        load(config, complete_inputs(trained, config))
    assert load(replace(config, sample_rate=8000), trained).notes == ()
