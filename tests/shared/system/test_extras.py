"""Whoever installed too little reads what to install, not a traceback."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fleetfed.models.builder.environment import require_tensorflow
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime.installed import load_torch_module
from fleetfed.shared.system import extras

SCRIPTS = {
    "fleetfed": ("fleetfed.cli.__main__", "click", "coordinator"),
    "fleetfed-gateway": ("fleetfed.gateway.__main__", "msgpack", "gateway"),
    "fleetfed-device": ("fleetfed.device.__main__", "msgpack", "device"),
}


@pytest.mark.long_cases
@pytest.mark.parametrize("name", SCRIPTS)
def test_command_with_missing_dependency_names_the_extra_to_install(name: str) -> None:
    module, library, extra = SCRIPTS[name]
    code = (
        f"import sys; sys.modules[{library!r}] = None; from {module} import main; "
        f"sys.argv = [{name!r}, 'run', '--config', '/nowhere.toml']; main()"
    )
    done = subprocess.run((sys.executable, "-c", code), capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr == f"{name}: the Python module {library} is not installed: pip install 'fleetfed[{extra}]'\n"


def test_demo_without_any_extra_names_the_one_that_suffices() -> None:
    code = "import sys; sys.modules['click'] = None; from fleetfed.cli.__main__ import main; main()"
    done = subprocess.run((sys.executable, "-c", code, "demo"), capture_output=True, text=True, check=False)
    assert done.stderr.endswith("pip install 'fleetfed[demo]'\n")


def test_quickstart_from_the_device_package_names_the_server_package() -> None:
    code = (
        "import sys; sys.modules['click'] = None; from fleetfed.shared.system import layout; "
        "layout.is_packaged = lambda: True; from fleetfed.cli.__main__ import main; main()"
    )
    done = subprocess.run((sys.executable, "-c", code, "quickstart"), capture_output=True, text=True, check=False)
    assert "install the package fleetfed-server" in done.stderr


def test_require_raises_config_error_for_a_missing_library() -> None:
    extras.require("demo", "json", purpose="the demo")
    with pytest.raises(ConfigError, match=r"^the demo needs no_such_library: pip install 'fleetfed\[demo\]'$"):
        extras.require("demo", "json", "no_such_library", purpose="the demo")


def test_missing_fleetfed_module_is_not_reported_as_a_missing_extra() -> None:
    with pytest.raises(ModuleNotFoundError), extras.run_program("fleetfed", "coordinator"):
        raise ModuleNotFoundError(name="fleetfed.gone")


@pytest.mark.long
def test_untested_paho_is_rejected_with_both_versions() -> None:
    code = "import paho.mqtt; paho.mqtt.__version__ = '2.20.1'; import fleetfed.shared.mqtt.network"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "FleetFed needs paho-mqtt 2.2, but 2.20.1 is installed" in done.stderr


def test_optional_library_causes_a_warning_only_if_it_is_broken(caplog: pytest.LogCaptureFixture) -> None:
    extras.warn_if_broken("fast", ModuleNotFoundError(name="fast"), fallback="slow")
    extras.warn_if_broken("fast", ModuleNotFoundError("no cffi", name="cffi"), fallback="slow")
    assert caplog.messages == ["fast is installed but does not load (no cffi). FleetFed uses slow"]


BROKEN_IMPORTS = {
    "AttributeError: no _tf_api_names": "raise AttributeError('no _tf_api_names')",
    "ModuleNotFoundError: No module named 'its_dependency'": "import its_dependency",
    "OSError: no GLIBC": (
        "import traceback\ntry: raise OSError('no GLIBC')\nexcept OSError: raise ImportError(traceback.format_exc())"
    ),
}


@pytest.mark.parametrize("reason", BROKEN_IMPORTS)
@pytest.mark.parametrize(
    ("module", "library", "extra", "use"),
    [
        ("tensorflow", "TensorFlow", "model", require_tensorflow),
        ("torch", "PyTorch", "torch", lambda: load_torch_module("net:make")),
    ],
    ids=["tensorflow", "torch"],
)
def test_framework_that_fails_to_import_gets_one_line_with_the_cause_and_the_remedy(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    reason: str,
    module: str,
    library: str,
    extra: str,
    use: Callable[[], object],
) -> None:
    (tmp_path / f"{module}.py").write_text(BROKEN_IMPORTS[reason])
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, module, raising=False)
    monkeypatch.setattr(os, "environ", os.environ | {"KERAS_BACKEND": "tensorflow"})
    with pytest.raises(ConfigError) as raised:
        use()
    remedy = f"Install versions that work together, in a new environment if need be: pip install 'fleetfed[{extra}]'"
    assert str(raised.value) == f"{library} does not load ({reason}). {remedy}"
