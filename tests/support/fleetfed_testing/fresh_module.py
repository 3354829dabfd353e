"""A second copy of a module, for testing what happens only on its first use."""

from __future__ import annotations

import importlib.util
from types import ModuleType


def fresh_copy(module: ModuleType) -> ModuleType:
    """Return a copy of a module with empty caches. The imported module stays unchanged."""
    spec = module.__spec__
    assert spec is not None
    assert spec.loader is not None
    copy = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(copy)
    return copy
