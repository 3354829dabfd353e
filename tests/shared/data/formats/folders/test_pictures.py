"""Pictures whose values Pillow would change, and pictures that are too large."""

import struct
import zlib

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders import pictures
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.pixels import Fit
from tests.shared.data.examples import card, write_image

RAMP = np.add.outer(np.arange(12) * 9, np.arange(16) * 10)
BYTES = RAMP.astype(np.uint8)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "0").mkdir()
    return tmp_path / "0"


def read(folder, *shape):
    return load(DataConfig(path=folder.parent), card(shape=shape) if shape else None).x[0]


def oriented(number):
    tags = Image.Exif()
    tags[ExifTags.Base.Orientation] = number
    return tags


def color_png(width, height, bits, rows=b""):
    chunks = (
        b"IHDR" + struct.pack(">IIBBBBB", width, height, bits, 2, 0, 0, 0),
        b"IDAT" + zlib.compress(rows),
        b"IEND",
    )
    framed = (struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


@pytest.mark.parametrize("max_value", [1023, 4095, 65_535])
@pytest.mark.parametrize("is_text", [False, True])
def test_pgm_with_more_than_eight_bits_keeps_its_values(folder, max_value, is_text):
    values = 4 * RAMP
    body = " ".join(map(str, values.flat)).encode() if is_text else values.astype(">u2").tobytes()
    (folder / "a.pgm").write_bytes(f"P{2 if is_text else 5}\n16 12\n{max_value}\n".encode() + body)
    assert read(folder, 12, 16).tolist() == values.tolist()


@pytest.mark.parametrize("suffix", ["png", "ppm"])
def test_16_bit_color_is_rejected_if_it_would_become_almost_black(folder, suffix):
    def write(factor):
        rows = [(factor * row).astype(">u2").repeat(3).tobytes() for row in RAMP]
        png = color_png(16, 12, 16, b"".join(b"\0" + row for row in rows))
        (folder / f"a.{suffix}").write_bytes(png if suffix == "png" else b"P6\n16 12\n65535\n" + b"".join(rows))

    write(257)
    assert read(folder, 12, 16, 3)[..., 1].tolist() == RAMP.tolist()
    write(16)
    with pytest.raises(DataError, match="16-bit color that uses only the low bits"):
        read(folder, 12, 16, 3)


@pytest.mark.parametrize("suffix", ["tif", "png"])
def test_rotated_picture_is_upright_with_or_without_a_model(folder, suffix):
    write_image(folder / f"a.{suffix}", BYTES, exif=oriented(6))
    assert read(folder, 16, 12).tolist() == read(folder)[..., 0].tolist() == np.rot90(BYTES, -1).tolist()


def test_a_faulty_tag_does_not_prevent_the_rotation(folder):
    orientation, resolution_as_text = struct.pack("<HHII", 274, 3, 1, 6), struct.pack("<HHI4s", 282, 2, 3, b"72")
    write_image(
        folder / "a.jpg", BYTES, exif=b"Exif\0\0II*\0\x08\0\0\0\2\0" + orientation + resolution_as_text + bytes(4)
    )
    np.testing.assert_allclose(read(folder, 16, 12), np.rot90(RAMP, -1), atol=9)


@pytest.mark.parametrize("orientation", range(1, 9))
def test_bands_give_the_pixels_that_an_application_gets_from_pillow(folder, monkeypatch, orientation):
    monkeypatch.setattr(pictures, "_BAND_PIXELS", 500)
    write_image(
        folder / "a.png", np.random.default_rng(0).integers(0, 256, (53, 71, 4), np.uint8), exif=oriented(orientation)
    )
    with Image.open(folder / "a.png") as image:
        expected = ImageOps.exif_transpose(image).convert("RGB").resize((9, 13), Image.Resampling.BILINEAR)
    assert read(folder, 13, 9, 3).tolist() == np.asarray(expected).tolist()


def test_large_jpeg_gives_nearly_the_same_pixels_at_half_its_size(folder, monkeypatch):
    write_image(folder / "a.jpg", np.kron(BYTES, np.ones((10, 10), np.uint8)), exif=oriented(6))
    whole = read(folder, 8, 8).astype(int)
    monkeypatch.setattr(pictures, "_MAX_FULLY_DECODED_JPEG_PIXELS", 1000)
    np.testing.assert_allclose(read(folder, 8, 8), whole, atol=1)


@pytest.mark.parametrize("size", [(9000, 8000), (13_000, 13_000), (40_000, 40_000), (2, 70_000)])
def test_picture_beyond_the_limit_is_skipped_by_its_header(folder, size, recwarn):
    for name in "abc":
        write_image(folder / f"{name}.png", BYTES)
    (folder / "large.png").write_bytes(color_png(*size, 8))
    (note,) = load(DataConfig(path=folder.parent), card()).notes
    assert note.startswith(f"skipped 1 unusable of 4 examples, such as {folder}/large.png")
    assert "at most 65," in note
    assert not recwarn.list


@pytest.mark.parametrize(("fit", "version"), [(Fit.STRETCH, 2), (Fit.CROP, (2, "cropped"))])
def test_caches_of_the_previous_release_keep_their_keys(fit, version):
    assert pictures.Pictures(DataConfig(), Targets(card(fit=fit)), []).form[-1] == version
