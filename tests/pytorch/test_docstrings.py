"""Covers the examples in docstrings that need PyTorch or Flower."""

from __future__ import annotations

import sys

import pytest
from fleetfed_testing.docstrings import IN_TORCH_SUITE, run_example

from tests.pytorch import flower_sklearn_app

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("name", IN_TORCH_SUITE)
def test_example(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "client_app", flower_sklearn_app)
    run_example(name)
