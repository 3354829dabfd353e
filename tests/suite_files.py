"""Find the files that a suite's tests consist of: the test modules, the helpers that they import, and their guides."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
_DIRECTORY_BY_PACKAGE: Final = {
    "fleetfed": "",
    "fleetfed_testing": "tests/support/fleetfed_testing",
    "tests": "tests",
    "bench": "bench",
    "deploy": "deploy",
}
_MODULE: Final = re.compile(rf"\b({'|'.join(_DIRECTORY_BY_PACKAGE)})\b((?:\.\w+)*)(?: import (\([^)]*\)|.*))?")
"""Matches a module in an import, and also in a string, because tests start programs and plug-ins by their names."""
_SIBLING: Final = re.compile(r'"\.([\w.]+):\w+"')
"""Matches the module of a command that is loaded on demand, as in ``".demo:demo"``."""
_LOADED_BY: Final = {
    "tests/sdk/test_exports.py": "sdk/exports.py",
    "cloud_coordinator/coordinator/storage/migration.py": "cloud_coordinator/coordinator/storage/migrations/**/*.py",
}
"""The modules that a file loads without naming them: the package ``fleetfed`` itself, and Alembic's scripts."""


@cache
def _text(path: str) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


@cache
def _named_modules(path: str) -> frozenset[str]:
    """Return the files of the modules that a file names, with those of their packages."""
    modules = {Path(path).parent.joinpath(*name.split(".")) for name in _SIBLING.findall(_text(path))}
    for package, dotted, names in set(_MODULE.findall(_text(path))):
        module = Path(_DIRECTORY_BY_PACKAGE[package], *dotted.split("."))
        modules |= {module, *module.parents, *(module / name for name in re.findall(r"\w+", names))}
    files = (file for module in modules for file in (f"{module}.py", f"{module}/__init__.py", f"{module}/__main__.py"))
    loaded = (str(file.relative_to(ROOT)) for file in ROOT.glob(_LOADED_BY[path])) if path in _LOADED_BY else ()
    return frozenset(file for file in (*files, *loaded) if (ROOT / file).is_file())


def tests_marked(marker: str, *patterns: str) -> set[str]:
    """Return the test modules that match one of these glob patterns, and use a marker. An empty marker matches all."""
    paths = {str(path.relative_to(ROOT)) for pattern in patterns for path in ROOT.glob(pattern)}
    return {path for path in paths if not marker or _uses(marker, path)}


def _uses(marker: str, test: str) -> bool:
    """Return whether a module names a marker, or takes it from a helper, as in ``pytestmark = MARKS``."""
    shares_marks = re.search(r"^pytestmark = .*\bMARKS\b", _text(test), re.MULTILINE)
    files = imported_by([test], within=("tests/support/",)) if shares_marks else [test]
    return any(re.search(rf"\bmark\.{marker}\b", _text(file)) for file in files)


def imported_by(tests: Iterable[str], *, within: tuple[str, ...]) -> set[str]:
    """Return test modules, their ``conftest.py`` files, and all that these import from the directories ``within``."""
    pending = list(tests)
    conftests = {directory / "conftest.py" for test in pending for directory in Path(test).parents}
    pending += (str(path) for path in conftests if (ROOT / path).exists())
    found: set[str] = set()
    while pending:
        if (path := pending.pop()) not in found:
            found.add(path)
            pending += (file for file in _named_modules(path) if file.startswith(within))
    return found


def guides_named_in(files: Iterable[str]) -> set[str]:
    """Return the pages in ``docs/`` and ``examples/`` that these files name, as in ``tutorials/sensors.md``."""
    names = {name for file in files for name in re.findall(r"[\w-][\w/-]*\.md\b", _text(file))} - {"README.md"}
    pages = (
        str(path.relative_to(ROOT)) for pattern in ("docs/**/*.md", "examples/**/*.md") for path in ROOT.glob(pattern)
    )
    return {page for page in pages if any(f"/{page}".endswith(f"/{name}") for name in names)}
