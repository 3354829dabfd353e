"""Give the processes that a test starts a broken release."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

BROKEN = "lambda *_, **__: int('broken on purpose')"
_HOOK = """
from importlib.machinery import SourceFileLoader as Loader
get_code = Loader.get_code
def with_fault(self, name):
    if name != {module!r}:
        return get_code(self, name)
    return compile(self.get_source(name) + {line!r}, self.path, "exec")
Loader.get_code = with_fault
"""


def plant_fault(directory: Path, monkeypatch: pytest.MonkeyPatch, module: str, line: str) -> Path:
    """Append a line to a module below ``fleetfed`` in new processes, until the returned file is deleted."""
    hook = directory / "fault" / "sitecustomize.py"
    hook.parent.mkdir()
    hook.write_text(_HOOK.format(module=f"fleetfed.{module}", line=line))
    monkeypatch.setenv("PYTHONPATH", str(hook.parent), prepend=os.pathsep)
    return hook
