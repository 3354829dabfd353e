"""The public names of `fleetfed` and `fleetfed.device`."""

from __future__ import annotations

import ast
import builtins
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest
from fleetfed_testing.documents import ROOT

import fleetfed
import fleetfed.device
from fleetfed.shared.version import VERSION

MODULES = (fleetfed, fleetfed.device)
PUBLIC = {*fleetfed.__all__, *fleetfed.device.__all__}


def documented() -> Iterator[Any]:
    """Yield the functions, classes and methods that the reference shows."""
    page = (ROOT / "docs/reference/api.md").read_text()
    for name, members in re.findall(r"::: \S+\.(\w+)\n(?:.*\n +members: (.*))?", page):
        found = getattr(fleetfed if name in fleetfed.__all__ else fleetfed.device, name)
        yield found
        for key, member in vars(found).items():
            is_shown = key in members if members else not key.startswith("_")
            if is_shown and inspect.isfunction(member):
                yield member


@pytest.mark.parametrize("module", MODULES)
def test_every_public_name_is_listed_and_loads(module: ModuleType) -> None:
    assert set(module.__all__) <= set(dir(module))
    assert [getattr(module, name).__name__ for name in module.__all__] == module.__all__
    assert not hasattr(module, "simulated")


def test_the_package_has_its_version() -> None:
    assert fleetfed.__version__ == VERSION


def test_a_misspelled_name_is_an_error_for_python_and_for_type_checkers() -> None:
    # `make types` fails if an ignored error does not occur.
    with pytest.raises(AttributeError):
        _ = fleetfed.simulat  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        _ = fleetfed.device.CurrentModle  # type: ignore[attr-defined]


def test_the_reference_shows_every_public_name() -> None:
    assert {each.__name__ for each in documented()} >= PUBLIC


def test_whatever_a_public_function_returns_or_raises_is_public() -> None:
    named = set()
    for each in documented():
        raises = (inspect.getdoc(each) or "").partition("Raises:")[2]
        named.update(re.findall(r"\w+Error\b", raises))
        for name in re.findall(r"\w+", inspect.get_annotations(each).get("return", "")):
            returned = vars(sys.modules[each.__module__]).get(name)
            if returned is None or returned.__module__.startswith("fleetfed"):
                named.add(name)
    assert {"Run", "ConfigError"} <= named
    private = named - PUBLIC - set(dir(builtins))
    assert not private


def test_guides_and_examples_import_only_public_names() -> None:
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/**/*.py")]
    for file in files:
        for line in re.findall(r"^ *(from fleetfed\S* import [\w, ]+)", file.read_text(), re.MULTILINE):
            (statement,) = ast.parse(line).body
            assert isinstance(statement, ast.ImportFrom)
            assert statement.module in ("fleetfed", "fleetfed.device"), f"{file}: {line}"
            assert {each.name for each in statement.names} <= set(sys.modules[statement.module].__all__), line


@pytest.mark.long
def test_a_name_whose_library_is_missing_names_the_extra() -> None:
    code = "import sys, fleetfed; sys.modules['sqlalchemy'] = None; help(fleetfed); fleetfed.simulate"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert re.search(r"fleetfed.simulate needs sqlalchemy\S*: pip install 'fleetfed\[coordinator\]'$", done.stderr)


def test_package_import_loads_no_submodules_or_numpy() -> None:
    """Devices import it too. Runs in a process of its own, because this one has imported everything already."""
    code = "import sys, fleetfed; print([name for name in sys.modules if name.startswith(('fleetfed.', 'numpy'))])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
