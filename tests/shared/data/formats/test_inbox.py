"""Covers `docs/how-to/labels.md`: the directory ``.inbox/``, and the code that keeps a random sample there."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from fleetfed_testing.deployed import digit_pictures, save_pictures
from fleetfed_testing.documents import ROOT
from fleetfed_testing.programs import require

from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.device_files import is_per_device
from fleetfed.shared.data import dataset, sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import DataError, DataProblem

OFFERED = 1000


@pytest.fixture
def camera(tmp_path: Path) -> Path:
    """Four pictures with the label 0, and 20 in the inbox."""
    pictures, _ = digit_pictures(0, 24)
    return save_pictures(tmp_path / "cameras/one", pictures, ["0"] * 4 + [".inbox"] * 20)


def test_inbox_is_neither_read_nor_watched_nor_taken_for_a_device(camera: Path) -> None:
    config = DataConfig(path=camera)
    stamp = sources.stamp(config)
    (camera / ".inbox/half-written.png").write_bytes(b"\x89PNG")
    data = dataset.load(config)
    assert (len(data), data.notes, sources.stamp(config)) == (4, (), stamp)
    assert not is_per_device(camera)
    assert datasets.paths_of(camera.parent) == {"one": camera}


def test_moving_a_file_labels_it_and_moving_it_again_corrects_the_label(camera: Path) -> None:
    config = DataConfig(path=camera)
    file = next((camera / ".inbox").iterdir())
    for label in (7, 1):
        stamp = sources.stamp(config)
        (camera / str(label)).mkdir()
        file = file.rename(camera / str(label) / file.name)
        assert sources.stamp(config) != stamp
        assert sorted(dataset.load(config).y) == [0, 0, 0, 0, label]


def test_device_with_only_an_inbox_has_no_data(tmp_path: Path) -> None:
    camera = save_pictures(tmp_path / "one", digit_pictures(0, 3)[0], [".inbox"] * 3)
    with pytest.raises(DataError) as caught:
        dataset.load(DataConfig(path=camera))
    assert caught.value.problem is DataProblem.MISSING


def save_from_guide(language: str, path: Path) -> Path:
    (code,) = re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs/how-to/labels.md").read_text(), re.DOTALL)
    path.write_text(code)
    return path


def assert_samples_the_whole_stream(inbox: Path) -> None:
    kept = [int(path.read_text()) for path in inbox.iterdir()]
    assert len(kept) == 20
    # A fair sample fails this about once in a billion runs.
    assert min(kept) < 0.65 * OFFERED
    assert max(kept) > 0.35 * OFFERED


@pytest.mark.long
def test_guides_javascript_keeps_twenty_inputs_of_a_stream(tmp_path: Path) -> None:
    save_from_guide("js", tmp_path / "inbox.js")
    stream = f"for (let n = 0; n < {OFFERED}; n++) require('./inbox.js').offer(String(n), '.inbox')"
    subprocess.run([require("node"), "--eval", stream], cwd=tmp_path, check=True)
    assert_samples_the_whole_stream(tmp_path / ".inbox")
