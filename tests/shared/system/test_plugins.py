"""Functions of the user's own are found beside their settings, and every mistake in naming one is explained."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.plugins import load_function, search_in


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "plugin_of_mine.py").write_text("def answer(): return 42\nvalue = 1\n")
    (tmp_path / "plugin_that_fails.py").write_text("raise RuntimeError('no sensor')\n")
    (tmp_path / "plugin_that_exits.py").write_text("raise SystemExit('no sensor')\n")
    (tmp_path / "json.py").write_text("def loads(text): return 'not the library'\n")
    return tmp_path


def test_plugin_function_is_loaded_from_the_config_directory(directory: Path) -> None:
    with pytest.raises(ConfigError, match="add its directory to PYTHONPATH"):
        load_function("plugin_of_mine:answer")
    search_in(directory)
    assert load_function("plugin_of_mine:answer")() == 42


def test_plugin_directory_does_not_shadow_installed_modules(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    search_in(directory)
    monkeypatch.delitem(sys.modules, "json")
    assert load_function("json:loads")("[1]") == [1]


@pytest.mark.parametrize(
    ("reference", "message"),
    [
        ("plugin_of_mine", "expected module:function"),
        ("plugin_of_mine:question", "has no function 'question'"),
        ("plugin_of_mine:value", "has no function 'value'"),
        ("plugin_that_fails:read", "importing plugin_that_fails failed: RuntimeError: no sensor"),
        ("plugin_that_exits:read", "importing plugin_that_exits failed: SystemExit: no sensor"),
    ],
)
def test_invalid_plugin_reference_is_rejected_with_the_reason(directory: Path, reference: str, message: str) -> None:
    search_in(directory)
    with pytest.raises(ConfigError, match=message):
        load_function(reference)
