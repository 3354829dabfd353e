"""Covers the import graph. `make lint` checks the layers; this test also sees cycles within one package."""

from __future__ import annotations

import graphlib

import grimp
import pytest


@pytest.mark.long
def test_package_has_no_import_cycles() -> None:
    """Imports under `TYPE_CHECKING` and inside functions count, too."""
    graph = grimp.build_graph("fleetfed", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(imports) > 400
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        pytest.fail(" is imported by ".join(error.args[1]))
