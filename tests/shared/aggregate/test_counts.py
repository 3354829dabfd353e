"""The words of counts: what is rejected, and how far one device can move a plain sum."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.shared.aggregate.meta import Contribution, MetaLayout
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.wire.analytics import AnalyticsQuery, CountQuery

LAYOUT = MetaLayout((4,), analytics=AnalyticsQuery(counts=CountQuery(classes=2, bins=1, log_loss=True)))
HONEST = (10.0, 3.5, 6.0, 1.0, 1.0, 2.0, 7.0, 3.0)


def words(counts: tuple[float, ...]) -> np.ndarray:
    return LAYOUT.encode(
        Contribution(weight=1, examples=1, training_loss=0, clipped=(0,), log2_rms=(0,), counts=counts)
    )


def test_device_without_prediction_counts_is_excluded_from_totals() -> None:
    assert LAYOUT.decode(words(())).counts is None
    found = LAYOUT.decode(words(HONEST) + words(()) + words(HONEST)).counts
    assert found is not None
    assert (found.devices, found.values.tolist()) == (2, [2 * each for each in HONEST])


@pytest.mark.parametrize(("place", "word"), [(-9, 2), (-9, 0), (-8, 1 << 46), (-7, 1 << 30), (-6, 7), (-1, 2**64 - 1)])
def test_impossible_counts_are_rejected(place: int, word: int) -> None:
    forged = words(HONEST)
    forged[place] = word
    with pytest.raises(RemoteProtocolError, match=r"counts of predictions|cross-entropy"):
        LAYOUT.decode(forged)


def test_plain_round_caps_device_counts_at_four_times_the_typical_size() -> None:
    each = [words(HONEST), words(HONEST), words((1e9, 0, 0, 1e9, 0, 0, 1e9, 0))]
    found = LAYOUT.decode(LAYOUT.cap_holdout(np.sum(each, axis=0), each)).counts
    assert found is not None
    assert (found.devices, found.cells.tolist()) == (3, [[12, 42], [2, 4]])
