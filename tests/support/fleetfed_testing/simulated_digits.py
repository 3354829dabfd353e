"""Short simulations on a few digits."""

from __future__ import annotations

from typing import Any

from fleetfed import Run, partition, simulate
from fleetfed.sdk.data import datasets
from fleetfed.sdk.models import as_run
from fleetfed.shared.model.table import read_weights

DIGITS = datasets.digits()

X, Y = DIGITS.x[:300], DIGITS.y[:300]

PARTS = partition(X, Y, devices=6, by="iid")


def run(rounds: int = 2, model: Any = "digits", data: Any = PARTS, **given: Any) -> Run:
    """Simulate without output, in one worker."""
    return simulate(model, data, rounds, **{"progress": False, "workers": 1, **given})


def step_of(result: Run) -> float:
    """Return the mean change of the weights since the first version of the built-in model."""
    before, after = (read_weights(each.model, each.card.table) for each in (as_run("digits"), result))
    return float((after - before).mean())
