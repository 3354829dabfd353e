"""Recognize common file formats that devices cannot read, and suggest how to convert them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

HEAD_BYTES: Final = 512
"""Bytes at the start of a file that `explain_file` needs."""
USE_FUNCTION: Final = (
    "set data.function to a function (module:name) that reads it and returns (x, y). See docs/how-to/data.md"
)

_TO_ARRAYS: Final = f"Convert it to an .npz with arrays x and y, or {USE_FUNCTION}"
_TO_CSV: Final = f"Save it as CSV, Parquet or JSON Lines, or {USE_FUNCTION}"
_TO_DIRECTORY: Final = "Put it into a directory with a subdirectory for each class, and set data.path to that directory"
_UNPACK: Final = "Unpack it and set data.path to the extracted file. Only gzip is read directly"
_SIGNATURES: Final = (
    (rb"(RIFF|RF64)....WAVE", "WAV audio", _TO_DIRECTORY),
    (rb"FORM....AIF", "AIFF audio", _TO_ARRAYS),
    (rb"fLaC", "FLAC audio", _TO_DIRECTORY),
    (rb"OggS\0", "Ogg audio", _TO_DIRECTORY),
    (rb"ID3[\x02-\x04]|\xff[\xf2\xf3\xfa\xfb]", "MP3 audio", _TO_ARRAYS),
    (rb"\x89PNG", "a PNG image", _TO_DIRECTORY),
    (rb"\xff\xd8\xff", "a JPEG image", _TO_DIRECTORY),
    (rb"GIF8[79]a", "a GIF image", _TO_DIRECTORY),
    (rb"II\*\0|MM\0\*", "a TIFF image", _TO_DIRECTORY),
    (rb"BM....\0\0\0\0", "a BMP image", _TO_DIRECTORY),
    (rb"RIFF....WEBP", "a WebP image", _TO_DIRECTORY),
    (rb".{128}DICM", "a DICOM image", _TO_ARRAYS),
    (rb"RIFF....AVI ", "AVI video", _TO_ARRAYS),
    (rb"\0...ftyp", "an MP4 file", _TO_ARRAYS),
    (rb"\x1aE\xdf\xa3", "Matroska video", _TO_ARRAYS),
    (rb"MATLAB \d", "a MATLAB file", _TO_ARRAYS),
    (rb"\x89HDF", "an HDF5 file", _TO_ARRAYS),
    (rb"CDF[\x01\x02\x05]", "a NetCDF file", _TO_ARRAYS),
    (rb"\x80[\x02-\x05]", "a Python pickle", _TO_ARRAYS),
    (rb'....\0\0\0\0\{"', "a safetensors file", _TO_ARRAYS),
    (rb"ARROW1\0|FEA1\0", "an Arrow (Feather) file", _TO_CSV),
    (rb"Obj\x01", "an Avro file", _TO_CSV),
    (rb"SQLite format 3", "an SQLite database", _TO_CSV),
    (rb"\xd0\xcf\x11\xe0", "an Excel workbook", _TO_CSV),
    (rb"RDX[23]\n|X\n\0\0\0", "an R data file", _TO_CSV),
    (rb"%PDF-", "a PDF document", _TO_CSV),
    (rb'(\xef\xbb\xbf)?\s*(\{\s*"|\[\s*([\[{"]|[-\d.]+\s*,))', "a JSON document", _TO_CSV),
    (rb"(\xef\xbb\xbf)?\s*<(\?xml|!DOCTYPE|html)", "XML or HTML", _TO_CSV),
    (rb"(?i:(%[^\n]*\n|\s)*@relation\s)", "an ARFF table", _TO_CSV),
    (rb"[-+\d.]+ \d+:[-+\d.eE]+\s", "a LIBSVM table", _TO_CSV),
    (rb"BZh\d1AY", "a bzip2 archive", _UNPACK),
    (rb"\xfd7zXZ", "an xz archive", _UNPACK),
    (rb"\x28\xb5\x2f\xfd", "a Zstandard archive", _UNPACK),
    (rb"7z\xbc\xaf", "a 7z archive", _UNPACK),
    (rb".{257}ustar", "a tar archive", _UNPACK),
)
_SUFFIXES: Final = {".tfrecord": "a TFRecord file", ".tfrecords": "a TFRecord file", ".edf": "an EDF recording"}
"""Formats without a signature."""
_ZIP_MEMBERS: Final = (
    ("xl/workbook.xml", "an Excel workbook", _TO_CSV),
    ("content.xml", "an OpenDocument spreadsheet", _TO_CSV),
    ("data.pkl", "a PyTorch file", _TO_ARRAYS),
)


def explain_file(path: Path, head: bytes) -> str:
    """Return an error message for a file of a known format that is not read; empty for any other file.

    Args:
        path: the file's path.
        head: its first `HEAD_BYTES` bytes, after gzip.
    """
    for signature, name, remedy in _SIGNATURES:
        if re.match(signature, head, re.DOTALL):
            return _message(path, name, remedy)
    by_suffix = _SUFFIXES.get(path.suffix.lower())
    return _message(path, by_suffix, _TO_ARRAYS) if by_suffix else ""


def explain_zip(path: Path, members: Sequence[str]) -> str:
    """Return an error message for a ZIP file with these members, none of which is a NumPy array."""
    for member, name, remedy in _ZIP_MEMBERS:
        if any(each.endswith(member) for each in members):
            return _message(path, name, remedy)
    return _message(path, "a ZIP archive without NumPy arrays", _UNPACK)


def _message(path: Path, name: str, remedy: str) -> str:
    return f"{path} is {name}, but data.path must be a file of arrays, a table or a directory. {remedy}"
