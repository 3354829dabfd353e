"""Covers the comparison of a package's `Depends` with the symbol versions that its binaries need."""

from __future__ import annotations

import struct
import sys
from pathlib import Path

import pytest

from deploy.packages import build, bundle, catalog, depends
from deploy.packages.elf import Need, needed_versions

LITERT = {"libc.so.6": ["GLIBC_2.4", "GLIBC_2.34"], "libstdc++.so.6": ["GLIBCXX_3.4.30", "GLIBCXX_3.4.9"]}


def write_binary(path: Path, needs: dict[str, list[str]], *, bits: int = 64) -> None:
    """Write an ELF file that has only a string table and its version needs."""
    names = [*needs, *(version for versions in needs.values() for version in versions)]
    strings = b"\0" + b"".join(f"{name}\0".encode() for name in names)
    at = {name: strings.index(f"\0{name}\0".encode()) + 1 for name in names}
    entries = b""
    for library, versions in needs.items():
        entries += struct.pack("<HHIII", 1, len(versions), at[library], 16, 16 + 16 * len(versions))
        entries += b"".join(struct.pack("<IHHII", 0, 0, 0, at[version], 16) for version in versions)
    word = "Q" if bits == 64 else "I"
    header, section = struct.Struct(f"<16sHHI3{word}I6H"), struct.Struct(f"<II4{word}II2{word}")
    entries_at = header.size + len(strings)
    sections_at = entries_at + len(entries)
    identity = b"\x7fELF" + bytes([bits // 32, 1, 1])
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(
        header.pack(identity, 3, 0, 1, 0, 0, sections_at, 0, header.size, 0, 0, section.size, 3, 0)
        + strings
        + entries
        + bytes(section.size)
        + section.pack(0, 3, 0, 0, header.size, len(strings), 0, 0, 0, 0)
        + section.pack(0, 0x6FFFFFFE, 0, 0, entries_at, len(entries), 1, len(needs), 0, 0)
    )


@pytest.mark.parametrize("bits", [32, 64])
def test_reader_finds_every_version_of_every_library(tmp_path: Path, bits: int) -> None:
    write_binary(tmp_path / "a.so", LITERT, bits=bits)
    expected = {Need(library, version) for library, versions in LITERT.items() for version in versions}
    assert needed_versions(tmp_path / "a.so") == expected


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no ELF binaries")
def test_reader_finds_that_a_real_binary_needs_glibc() -> None:
    needs = needed_versions(Path("/bin/sh"))
    assert any(need.library == "libc.so.6" and need.version.startswith("GLIBC_2.") for need in needs)


def test_check_accepts_exact_versions_and_ignores_other_files_and_bundled_libraries(tmp_path: Path) -> None:
    write_binary(tmp_path / "a.so", LITERT | {"libstdc++-1a2b.so.6": ["GLIBCXX_3.4.33"], "libz.so.1": ["ZLIB_1.2"]})
    (tmp_path / "empty.py").touch()
    (tmp_path / "link").symlink_to("missing")
    depends.check("some.deb", tmp_path, "libc6 (>= 2.34), libstdc++6 (>= 12)")


@pytest.mark.parametrize(
    ("needs", "declared", "message"),
    [
        (LITERT, "libc6 (>= 2.28), libstdc++6 (>= 12)", "lib/b.so needs libc6 (>= 2.34)"),
        (LITERT, "libc6 (>= 2.34), libstdc++6 (>= 9)", "lib/b.so needs libstdc++6 (>= 12)"),
        (LITERT, "libc6 (>= 2.34), libstdc++6", "lib/b.so needs libstdc++6 (>= 12)"),
        ({"libstdc++.so.6": ["CXXABI_1.3.13"]}, "libc6 (>= 2.34), libstdc++6 (>= 10)", "libstdc++6 (>= 11)"),
        ({"libm.so.6": ["GLIBC_2.29"]}, "libc6 (>= 2.28)", "lib/b.so needs libc6 (>= 2.29)"),
        ({"libc.so.6": ["GLIBC_ABI_DT_RELR"]}, "libc6 (>= 2.34)", "lib/b.so needs libc6 (>= 2.36)"),
        ({"libstdc++.so.6": ["GLIBCXX_3.4.99"]}, "libstdc++6 (>= 99)", "GLIBCXX_3.4.99 of libstdc++.so.6 is unknown"),
        ({"libc.so.6": ["GLIBC_ABI_NEW"]}, "libc6 (>= 2.99)", "GLIBC_ABI_NEW of libc.so.6 is unknown"),
    ],
)
def test_check_names_a_need_that_depends_does_not_cover(
    tmp_path: Path, needs: dict[str, list[str]], declared: str, message: str
) -> None:
    for name in ("a.so", "z.so"):
        write_binary(tmp_path / name, {"libc.so.6": ["GLIBC_2.17"]})
    write_binary(tmp_path / "lib/b.so", needs)
    with pytest.raises(SystemExit) as stopped:
        depends.check("some.deb", tmp_path, declared)
    assert message in str(stopped.value)


@pytest.mark.parametrize(("name", "architecture"), [("images", "amd64"), ("server", "arm64"), ("runtime", "armhf")])
def test_build_writes_no_package_if_a_wheel_needs_a_newer_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, architecture: str
) -> None:
    def add_wheels(site: Path, *_: object) -> list[bundle.Component]:
        write_binary(site / "new.so", {"libc.so.6": ["GLIBC_2.99"]})
        return []

    # The real ones need uv and a package index.
    monkeypatch.setattr(bundle, "add_wheels", add_wheels)
    monkeypatch.setattr(catalog, "requirements", lambda *_: [])
    monkeypatch.setattr(build, "serial", lambda _: 1)
    with pytest.raises(SystemExit, match=r"new\.so needs libc6 \(>= 2\.99\)"):
        build.build_libraries(name, architecture, tmp_path)
    assert not list(tmp_path.iterdir())
