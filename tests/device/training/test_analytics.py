"""The measurements that a device makes for an analytics query."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from fleetfed_testing.small_models import with_output
from fleetfed_testing.training_jobs import CARD, Fixed, job, trained

from fleetfed.device.training.analytics import profile_data
from fleetfed.device.update import make_update
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.card import Input, Task
from fleetfed.shared.wire.analytics import AnalyticsQuery


class WithExamples(Fixed):
    """Has the given examples."""

    def __init__(self, data: Any) -> None:
        super().__init__(trained())
        self.data = data

    def examples(self, card: Any) -> Any:
        return self.data, self.data


def test_data_profile_covers_the_latest_examples_after_scaling() -> None:
    x = np.random.default_rng(0).integers(0, 200, (1500, 6, 2), dtype=np.uint8)
    data = Dataset(x, np.repeat([0, 1, 2], [500, 750, 250]), scales=(0.5,))
    card = replace(CARD, inputs=(Input(shape=(6, 2)),))
    latest = x[500:] * 0.5
    expected = [0, 0.75, 0.25, *latest.mean(axis=(0, 1)), *latest.std(axis=(0, 1))]
    np.testing.assert_allclose(profile_data(WithExamples(data), card, AnalyticsQuery(classes=3, channels=2)), expected)


def test_data_profile_skips_token_inputs_and_counts_every_multi_label_class() -> None:
    x = join({"words": np.full((2, 4), 7, dtype=np.int32), "age": np.array([[1], [3]], dtype=np.float32)})
    inputs = (Input(name="words", shape=(4,), dtype="int32"), Input(name="age", shape=(1,)))
    data = Dataset(x, np.array([[1, 1, 0], [0, 1, 1]], dtype=np.float32), scales=(0, 1))
    card = with_output(replace(CARD, inputs=inputs), task=Task.MULTI_LABEL)
    assert profile_data(WithExamples(data), card, AnalyticsQuery(classes=3, channels=1)) == (0.25, 0.5, 0.25, 2, 1)


def test_update_is_produced_even_if_the_profile_fails() -> None:
    work = job(analytics=AnalyticsQuery(classes=10, channels=1))
    result = make_update(WithExamples("no examples"), work, lambda: False).training
    assert result is not None
    assert result.profile == ()
