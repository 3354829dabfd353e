"""The measurements that a device makes for an analytics query."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output
from fleetfed_testing.training_jobs import CARD, Fixed, job, trained

from fleetfed.device.training.analytics import profile_data
from fleetfed.device.update import make_update
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.card import Input, Task
from fleetfed.shared.wire.analytics import AnalyticsQuery, VersionRef


class Measuring(Fixed):
    """Has the given examples, and gives each file the score that is its name."""

    def __init__(self, data: Any = None, *, held_out: int = 5) -> None:
        super().__init__(replace(trained(), holdout_examples=held_out))
        self.data = data

    def examples(self, card: Any) -> Any:
        return self.data, self.data

    def measure(self, card: Any, model: Path, interrupted: Any) -> Any:
        return np.full(500, float(model.name))


def test_data_profile_covers_the_latest_examples_after_scaling() -> None:
    x = np.random.default_rng(0).integers(0, 200, (1500, 6, 2), dtype=np.uint8)
    data = Dataset(x, np.repeat([0, 1, 2], [500, 750, 250]), scales=(0.5,))
    card = replace(CARD, inputs=(Input(shape=(6, 2)),))
    latest = x[500:] * 0.5
    expected = [0, 0.75, 0.25, *latest.mean(axis=(0, 1)), *latest.std(axis=(0, 1))]
    np.testing.assert_allclose(profile_data(Measuring(data), card, AnalyticsQuery(classes=3, channels=2)), expected)


def test_data_profile_skips_token_inputs_and_counts_every_multi_label_class() -> None:
    x = join({"words": np.full((2, 4), 7, dtype=np.int32), "age": np.array([[1], [3]], dtype=np.float32)})
    inputs = (Input(name="words", shape=(4,), dtype="int32"), Input(name="age", shape=(1,)))
    data = Dataset(x, np.array([[1, 1, 0], [0, 1, 1]], dtype=np.float32), scales=(0, 1))
    card = with_output(replace(CARD, inputs=inputs), task=Task.MULTI_LABEL)
    assert profile_data(Measuring(data), card, AnalyticsQuery(classes=3, channels=1)) == (0.25, 0.5, 0.25, 2, 1)


@pytest.mark.parametrize(
    ("newer", "held_out", "compared"), [("0.25", 5, True), ("0.25", 0, False), ("nan", 5, False), ("fails", 5, False)]
)
def test_update_is_produced_even_if_analytics_fail(newer: str, held_out: int, compared: bool) -> None:
    analytics = AnalyticsQuery(classes=10, channels=1, compare=(VersionRef(version=1, sha256=bytes(32)),) * 2)
    work = replace(job(analytics=analytics), compared=(Path(newer), Path("0.5")))
    made = make_update(Measuring("no examples", held_out=held_out), work, lambda: False).training
    assert made is not None
    assert made.profile == ()
    found = made.comparison and (made.comparison.examples, made.comparison.newer, made.comparison.worse)
    assert found == ((100, 0.25, 1) if compared else None)
