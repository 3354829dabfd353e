"""Check that a package's ``Depends`` covers the glibc and the libstdc++ that its binaries need.

A wheel's tag is no evidence: LiteRT's wheel for aarch64 is tagged ``manylinux_2_27``, and needs glibc 2.34.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from packaging.version import Version

from deploy.packages.elf import Need, needed_versions

_GLIBC_MARKERS: Final = {"GLIBC_ABI_DT_RELR": "2.36"}
"""The first glibc with each symbol version that has no number."""
_LAST_SYMBOL_VERSIONS_BY_GCC: Final = {
    "8": {"GLIBCXX": "3.4.25", "CXXABI": "1.3.11", "CXXABI_ARM": "1.3.3", "CXXABI_TM": "1"},
    "9.3": {"GLIBCXX": "3.4.28", "CXXABI": "1.3.12"},
    "11": {"GLIBCXX": "3.4.29", "CXXABI": "1.3.13"},
    "12": {"GLIBCXX": "3.4.30"},
    "13.2": {"GLIBCXX": "3.4.32", "CXXABI": "1.3.14"},
    "14": {"GLIBCXX": "3.4.33", "CXXABI": "1.3.15"},
    "15": {"GLIBCXX": "3.4.34"},
}
"""From "ABI Policy and Guidelines" in libstdc++'s manual. libstdc++6 has GCC's version.

No supported system is older than the first row.
"""


def check(name: str, root: Path, depends: str) -> None:
    """Exit if a binary under ``root`` would not load on a system that satisfies ``depends``."""
    declared = {package: Version(oldest) for package, oldest in re.findall(r"(\S+) \(>= ([\d.]+)\)", depends)}
    unmet = [
        f"{path.relative_to(root)} needs {package} (>= {version})"
        for package, (version, path) in _strictest_needs(root).items()
        if package not in declared or declared[package] < version
    ]
    if unmet:
        sys.exit(
            f"{name} would install where it cannot run: it depends on `{depends}`, but {', and '.join(unmet)}. "
            "Lock an older library, or correct SYSTEM_LIBRARIES in deploy/packages/catalog.py and the "
            "supported systems in docs/. Then run `make lock`"
        )


def _strictest_needs(root: Path) -> dict[str, tuple[Version, Path]]:
    """Return the oldest sufficient version of each system package, and a binary that needs it."""
    strictest: dict[str, tuple[Version, Path]] = {}
    files = [path for path in sorted(root.rglob("*")) if not path.is_symlink() and path.is_file()]
    for path in files:
        for package, version in filter(None, map(provider, needed_versions(path))):
            if package not in strictest or strictest[package][0] < version:
                strictest[package] = version, path
    return strictest


def provider(need: Need) -> tuple[str, Version] | None:
    """Return the Debian package and its version that meet a need; None for a library other than glibc and libstdc++."""
    family, _, number = need.version.rpartition("_")
    is_numbered = re.fullmatch(r"[\d.]+", number) is not None
    if need.version.startswith("GLIBC_"):
        if is_numbered or need.version in _GLIBC_MARKERS:
            return "libc6", Version(_GLIBC_MARKERS.get(need.version, number))
    elif need.library != "libstdc++.so.6":
        return None
    elif is_numbered:
        for gcc, last in _LAST_SYMBOL_VERSIONS_BY_GCC.items():
            if family in last and Version(number) <= Version(last[family]):
                return "libstdc++6", Version(gcc)
    sys.exit(f"the symbol version {need.version} of {need.library} is unknown. Add it to deploy/packages/depends.py")
