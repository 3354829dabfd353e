"""Read the symbol versions that a binary needs. This works for every architecture, and needs no binutils."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final, NamedTuple

_MAGIC: Final = b"\x7fELF"
_VERSION_NEEDS_SECTION: Final = 0x6FFFFFFE
# The formats skip unused fields. All supported architectures are little-endian.
_FORMATS_BY_CLASS: Final = {
    1: (struct.Struct("<32xI10xHH"), struct.Struct("<4xI8xI4xII")),
    2: (struct.Struct("<40xQ10xHH"), struct.Struct("<4xI16xQ8xII")),
}
"""The file header and the section header, for 32 and for 64 bits."""
_LIBRARY_ENTRY: Final = struct.Struct("<2xHIII")
_VERSION_ENTRY: Final = struct.Struct("<8xII")


class Need(NamedTuple):
    """A symbol version, such as ``GLIBC_2.34``, and the library that must define it, such as ``libc.so.6``."""

    library: str
    version: str


class _Section(NamedTuple):
    type: int
    offset: int
    linked_section: int
    entries: int


def needed_versions(path: Path) -> set[Need]:
    """Return what the dynamic loader demands before it loads a file. A file that is not ELF needs nothing."""
    with path.open("rb") as file:
        if file.read(len(_MAGIC)) != _MAGIC:
            return set()
    data = path.read_bytes()
    file_header, section_header = _FORMATS_BY_CLASS[data[len(_MAGIC)]]
    start, size, count = file_header.unpack_from(data)
    if not count:
        raise ValueError(f"cannot read the symbol versions of {path}: it has no section headers")
    sections = [_Section(*section_header.unpack_from(data, start + index * size)) for index in range(count)]
    for section in sections:
        if section.type == _VERSION_NEEDS_SECTION:
            return _read_needs(data, section, strings=sections[section.linked_section].offset)
    return set()


def _read_needs(data: bytes, section: _Section, *, strings: int) -> set[Need]:
    """Follow the linked list of libraries, each of which has a linked list of versions."""

    def text(offset: int) -> str:
        return data[strings + offset : data.index(b"\0", strings + offset)].decode()

    needs = set()
    library_at = section.offset
    for _ in range(section.entries):
        versions, library, to_first_version, to_next_library = _LIBRARY_ENTRY.unpack_from(data, library_at)
        version_at = library_at + to_first_version
        for _ in range(versions):
            version, to_next_version = _VERSION_ENTRY.unpack_from(data, version_at)
            needs.add(Need(text(library), text(version)))
            version_at += to_next_version
        library_at += to_next_library
    return needs
