"""Whoever installed too little reads what to install, not a traceback."""

from __future__ import annotations

import subprocess
import sys

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras

SCRIPTS = {
    "fleetfed": ("fleetfed.cli.__main__", "click", "coordinator"),
    "fleetfed-enroll": ("fleetfed.cli.enroll.__main__", "click", "coordinator"),
    "fleetfed-gateway": ("fleetfed.gateway.__main__", "msgpack", "gateway"),
    "fleetfed-device": ("fleetfed.device.__main__", "msgpack", "device"),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_program_without_its_libraries_names_the_extra(name: str) -> None:
    module, library, extra = SCRIPTS[name]
    code = (
        f"import sys; sys.modules[{library!r}] = None; from {module} import main; "
        f"sys.argv = [{name!r}, 'run', '--config', '/nowhere.toml']; main()"
    )
    done = subprocess.run((sys.executable, "-c", code), capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr == f"{name}: the Python module {library} is not installed: pip install 'fleetfed[{extra}]'\n"


def test_a_library_is_asked_for_before_the_work_begins() -> None:
    extras.require("demo", "json", purpose="the demo")
    with pytest.raises(ConfigError, match=r"^the demo needs no_such_library: pip install 'fleetfed\[demo\]'$"):
        extras.require("demo", "json", "no_such_library", purpose="the demo")


def test_a_module_of_ours_that_is_missing_is_no_missing_extra() -> None:
    with pytest.raises(ModuleNotFoundError), extras.run_program("fleetfed", "coordinator"):
        raise ModuleNotFoundError(name="fleetfed.gone")
