"""File formats that devices cannot read are named, with a way to convert them."""

from __future__ import annotations

import bz2
import dataclasses
import gzip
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


@pytest.mark.parametrize(
    ("content", "name"),
    [
        (b"RIFF\x24\0\0\0WAVEfmt ", "WAV audio"),
        (b"\x89PNG\r\n\x1a\n\0\0", "a PNG image"),
        (gzip.compress(b'[\n {"x": 0.1}]'), "a JSON document"),
        (pickle.dumps([1.0]), "a Python pickle"),
        (bz2.compress(b"label,a,b\n"), "a bzip2 archive"),
        (b"\0\0\0\x18ftypmp42", "an MP4 file"),
        (b"% weather\n@RELATION weather\n", "an ARFF table"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_unsupported_format_error_names_the_format_and_a_remedy(tmp_path: Path, content: bytes, name: str) -> None:
    path = tmp_path / "data.npz"
    path.write_bytes(content)
    with pytest.raises(DataError, match=f"data.npz is {name}.*(data.function|Unpack it|for each class)"):
        load(DataConfig(path=path), CARD)


def test_excel_workbook_is_rejected_with_advice_to_save_as_csv(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "d.xlsx", "w") as archive:
        archive.writestr("xl/workbook.xml", "")
    with pytest.raises(DataError, match=r"is an Excel workbook.*Save it as CSV") as caught:
        load(DataConfig(path=tmp_path / "d.xlsx"))
    assert caught.value.problem is DataProblem.UNREADABLE
