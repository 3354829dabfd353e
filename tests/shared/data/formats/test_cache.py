"""A cache that cannot be written costs only time, and says so."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fleetfed.shared.data.formats.cache import Cache


def test_unwritable_cache_returns_the_examples_and_warns_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    cache = Cache(tmp_path / "absent" / "cache", "training")
    for file in ("a.png", "b.png"):
        assert cache.get(file, "gray", lambda: {"x": np.ones(2)})["x"].tolist() == [1, 1]
    (warning,) = caplog.messages
    assert "cannot cache examples" in warning
