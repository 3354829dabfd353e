"""A custom server optimizer's steps are checked, and its state is stored."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import CustomOptimizer, StoredOptimizer
from fleetfed.shared.errors import ConfigError

MEAN = np.array([1.0, -2.0])
HEAVY_BALL = "fleetfed_testing.trainers:HeavyBall"


def test_a_restored_optimizer_continues_where_it_stopped() -> None:
    first, second = StoredOptimizer.load(HEAVY_BALL), StoredOptimizer.load(HEAVY_BALL)
    assert first.state() == b"", "unchanged attributes are not stored"
    first.step(MEAN)
    second.restore(first.state())
    assert second.step(MEAN).tolist() == [1.5, -3.0]


@pytest.mark.parametrize(
    ("step", "words"),
    [
        (lambda mean: mean[:1], "2 finite numbers"),
        (lambda mean: mean * np.inf, "2 finite numbers"),
        (lambda mean: mean[5], "step failed: IndexError"),
        (None, "has no step"),
    ],
    ids=["short", "infinite", "raises", "missing"],
)
def test_a_bad_step_is_a_configuration_error(step: Callable[[Any], Any] | None, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        CustomOptimizer(SimpleNamespace(step=step)).step(MEAN)


def test_state_in_slots_is_rejected() -> None:
    class Slotted:
        __slots__ = ()

        def step(self, mean: Any) -> Any:
            return mean

    with pytest.raises(ConfigError, match="Remove __slots__"):
        StoredOptimizer(Slotted())


def test_a_factory_that_exits_is_a_configuration_error() -> None:
    with pytest.raises(ConfigError, match="sys:exit failed: SystemExit"):
        StoredOptimizer.load("sys:exit")
