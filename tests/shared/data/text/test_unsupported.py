"""File formats that devices cannot read get one message, which lists those that they can."""

from __future__ import annotations

import bz2
import dataclasses
import gzip
import io
import pickle
import zipfile
from pathlib import Path

import pytest
from fleetfed_testing.small_models import with_output

from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import Input

DIGITS = zoo.load_card("digits")
CARD = with_output(dataclasses.replace(DIGITS, inputs=(Input(shape=(2,)),)), shape=(3,), classes=3)


def workbook() -> bytes:
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        archive.writestr("xl/workbook.xml", "")
    return content.getvalue()


FILES = {
    "WAV": b"RIFF\x24\0\0\0WAVEfmt ",
    "PNG": b"\x89PNG\r\n\x1a\n\0\0",
    "HDF5": b"\x89HDF\r\n\x1a\n\0\0",
    "JSON": gzip.compress(b'[\n {"x": 0.1}]'),
    "XML": b'<?xml version="1.0"?>\n<rows/>',
    "pickle": pickle.dumps([1.0]),
    "bzip2": bz2.compress(b"label,a,b\n"),
    "MP4": b"\0\0\0\x18ftypmp42",
    "workbook": workbook(),
    "UTF-16 without a mark": "label,a,b\n".encode("utf-16-be"),
}


@pytest.mark.parametrize("name", FILES)
def test_unsupported_file_gets_the_supported_formats(tmp_path: Path, name: str) -> None:
    (tmp_path / "data").write_bytes(FILES[name])
    with pytest.raises(DataError, match=r"data is not in a supported format. Use a CSV.*data.function") as caught:
        load(DataConfig(path=tmp_path / "data"), CARD)
    assert caught.value.problem is DataProblem.UNREADABLE
