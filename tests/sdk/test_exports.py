"""The public names of the package `fleetfed`."""

from __future__ import annotations

import subprocess
import sys

import fleetfed


def test_every_public_name_is_listed_and_loads() -> None:
    assert set(fleetfed.__all__) <= set(dir(fleetfed))
    assert [getattr(fleetfed, name).__name__ for name in fleetfed.__all__] == fleetfed.__all__
    assert not hasattr(fleetfed, "simulated")


def test_package_import_loads_no_submodules_or_numpy() -> None:
    """Devices import it too. Runs in a process of its own, because this one has imported everything already."""
    code = "import sys, fleetfed; print([name for name in sys.modules if name.startswith(('fleetfed.', 'numpy'))])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
