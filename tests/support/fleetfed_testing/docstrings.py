"""Find and run the ``>>>`` examples in the product's docstrings."""

from __future__ import annotations

import doctest
import functools
import importlib
from typing import Any, Final

import fleetfed
import fleetfed.device
from fleetfed_testing.sources import name, sources

PUBLIC: Final = {key: getattr(module, key) for module in (fleetfed, fleetfed.device) for key in module.__all__}
IN_TORCH_SUITE: Final = ("from_torch", "FlowerTrainer")
"""The examples that need PyTorch or Flower, which only `make test-torch` installs."""


@functools.cache
def examples() -> dict[str, doctest.DocTest]:
    """Return the docstrings that have examples, by a public name such as ``Run.save``, or else by their full name."""
    found = {}
    for path in sources():
        if ">>> " not in path.read_text():
            continue
        dotted = name(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        module = importlib.import_module(f"fleetfed.{dotted}")
        for test in doctest.DocTestFinder().find(module):
            if not test.examples:
                continue
            key = test.name.removeprefix(f"{module.__name__}.")
            owner = key.partition(".")[0]
            if owner in PUBLIC and PUBLIC[owner].__module__ == module.__name__:
                # A user does not have the module's own names.
                test.globs = {"__name__": "__main__"}
                found[key] = test
            else:
                found[test.name] = test
    return found


def run_example(key: str) -> dict[str, Any]:
    """Run one docstring's examples, check their output, and return the names that they define."""
    test = examples()[key]
    report: list[str] = []
    result = doctest.DocTestRunner(verbose=False).run(test, out=report.append, clear_globs=False)
    assert not result.failed, "".join(report)
    return test.globs
