"""Recognize common file formats that devices cannot read, and suggest how to convert them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

FORMAT_DETECTION_BYTES: Final = 512
"""Bytes at the start of a file that `explain_file` needs."""
USE_FUNCTION_REMEDY: Final = (
    "set data.function to a function (module:name) that reads it and returns (x, y). See docs/how-to/data.md"
)

_CONVERT_TO_NPZ_REMEDY: Final = f"Convert it to an .npz with arrays x and y, or {USE_FUNCTION_REMEDY}"
_CONVERT_TO_CSV_REMEDY: Final = f"Save it as CSV, Parquet or JSON Lines, or {USE_FUNCTION_REMEDY}"
_USE_DIRECTORY_REMEDY: Final = (
    "Put it into a directory with a subdirectory for each class, and set data.path to that directory"
)
_UNPACK_REMEDY: Final = "Unpack it and set data.path to the extracted file. Only gzip is read directly"
_FORMAT_SIGNATURES: Final = (
    (rb"(RIFF|RF64)....WAVE", "WAV audio", _USE_DIRECTORY_REMEDY),
    (rb"FORM....AIF", "AIFF audio", _CONVERT_TO_NPZ_REMEDY),
    (rb"fLaC", "FLAC audio", _USE_DIRECTORY_REMEDY),
    (rb"OggS\0", "Ogg audio", _USE_DIRECTORY_REMEDY),
    (rb"ID3[\x02-\x04]|\xff[\xf2\xf3\xfa\xfb]", "MP3 audio", _CONVERT_TO_NPZ_REMEDY),
    (rb"\x89PNG", "a PNG image", _USE_DIRECTORY_REMEDY),
    (rb"\xff\xd8\xff", "a JPEG image", _USE_DIRECTORY_REMEDY),
    (rb"GIF8[79]a", "a GIF image", _USE_DIRECTORY_REMEDY),
    (rb"II\*\0|MM\0\*", "a TIFF image", _USE_DIRECTORY_REMEDY),
    (rb"BM....\0\0\0\0", "a BMP image", _USE_DIRECTORY_REMEDY),
    (rb"RIFF....WEBP", "a WebP image", _USE_DIRECTORY_REMEDY),
    (rb".{128}DICM", "a DICOM image", _CONVERT_TO_NPZ_REMEDY),
    (rb"RIFF....AVI ", "AVI video", _CONVERT_TO_NPZ_REMEDY),
    (rb"\0...ftyp", "an MP4 file", _CONVERT_TO_NPZ_REMEDY),
    (rb"\x1aE\xdf\xa3", "Matroska video", _CONVERT_TO_NPZ_REMEDY),
    (rb"MATLAB \d", "a MATLAB file", _CONVERT_TO_NPZ_REMEDY),
    (rb"\x89HDF", "an HDF5 file", _CONVERT_TO_NPZ_REMEDY),
    (rb"CDF[\x01\x02\x05]", "a NetCDF file", _CONVERT_TO_NPZ_REMEDY),
    (rb"\x80[\x02-\x05]", "a Python pickle", _CONVERT_TO_NPZ_REMEDY),
    (rb'....\0\0\0\0\{"', "a safetensors file", _CONVERT_TO_NPZ_REMEDY),
    (rb"ARROW1\0|FEA1\0", "an Arrow (Feather) file", _CONVERT_TO_CSV_REMEDY),
    (rb"Obj\x01", "an Avro file", _CONVERT_TO_CSV_REMEDY),
    (rb"SQLite format 3", "an SQLite database", _CONVERT_TO_CSV_REMEDY),
    (rb"\xd0\xcf\x11\xe0", "an Excel workbook", _CONVERT_TO_CSV_REMEDY),
    (rb"RDX[23]\n|X\n\0\0\0", "an R data file", _CONVERT_TO_CSV_REMEDY),
    (rb"%PDF-", "a PDF document", _CONVERT_TO_CSV_REMEDY),
    (rb'(\xef\xbb\xbf)?\s*(\{\s*"|\[\s*([\[{"]|[-\d.]+\s*,))', "a JSON document", _CONVERT_TO_CSV_REMEDY),
    (rb"(\xef\xbb\xbf)?\s*<(\?xml|!DOCTYPE|html)", "XML or HTML", _CONVERT_TO_CSV_REMEDY),
    (rb"(?i:(%[^\n]*\n|\s)*@relation\s)", "an ARFF table", _CONVERT_TO_CSV_REMEDY),
    (rb"[-+\d.]+ \d+:[-+\d.eE]+\s", "a LIBSVM table", _CONVERT_TO_CSV_REMEDY),
    (rb"BZh\d1AY", "a bzip2 archive", _UNPACK_REMEDY),
    (rb"\xfd7zXZ", "an xz archive", _UNPACK_REMEDY),
    (rb"\x28\xb5\x2f\xfd", "a Zstandard archive", _UNPACK_REMEDY),
    (rb"7z\xbc\xaf", "a 7z archive", _UNPACK_REMEDY),
    (rb".{257}ustar", "a tar archive", _UNPACK_REMEDY),
)
_FORMATS_BY_SUFFIX: Final = {
    ".tfrecord": "a TFRecord file",
    ".tfrecords": "a TFRecord file",
    ".edf": "an EDF recording",
}
"""Formats without a signature."""
_FORMATS_BY_ZIP_MEMBER: Final = (
    ("xl/workbook.xml", "an Excel workbook", _CONVERT_TO_CSV_REMEDY),
    ("content.xml", "an OpenDocument spreadsheet", _CONVERT_TO_CSV_REMEDY),
    ("data.pkl", "a PyTorch file", _CONVERT_TO_NPZ_REMEDY),
)


def explain_file(path: Path, head: bytes) -> str:
    """Return an error message for a file of a known format that is not read; empty for any other file.

    Args:
        path: the file's path.
        head: the file's first `FORMAT_DETECTION_BYTES` bytes, after any gzip decompression.
    """
    for signature, name, remedy in _FORMAT_SIGNATURES:
        if re.match(signature, head, re.DOTALL):
            return _message(path, name, remedy)
    by_suffix = _FORMATS_BY_SUFFIX.get(path.suffix.lower())
    return _message(path, by_suffix, _CONVERT_TO_NPZ_REMEDY) if by_suffix else ""


def explain_zip(path: Path, members: Sequence[str]) -> str:
    """Return an error message for a ZIP file with these members, none of which is a NumPy array."""
    for member, name, remedy in _FORMATS_BY_ZIP_MEMBER:
        if any(member_name.endswith(member) for member_name in members):
            return _message(path, name, remedy)
    return _message(path, "a ZIP archive without NumPy arrays", _UNPACK_REMEDY)


def _message(path: Path, name: str, remedy: str) -> str:
    return f"{path} is {name}, but data.path must be a file of arrays, a table or a directory. {remedy}"
