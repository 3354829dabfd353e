"""Warnings about reports that too few sums confirm."""

from __future__ import annotations

import pytest

from fleetfed.cloud_coordinator.coordinator.round.unconfirmed import UnconfirmedWarnings
from fleetfed.shared.aggregate.meta import Report


def test_the_last_warning_of_each_kind_is_shown_for_20_rounds(caplog: pytest.LogCaptureFixture) -> None:
    unconfirmed = UnconfirmedWarnings()
    unconfirmed.add(Report.HOLDOUT, "the accuracy is 0.1", round_=1)
    unconfirmed.add(Report.PROFILE, "the data drifted", round_=2)
    unconfirmed.add(Report.HOLDOUT, "the accuracy is 0.2", round_=3)
    _, drift, accuracy = caplog.messages
    assert drift.startswith("unconfirmed in round 2: the data drifted.")
    assert [unconfirmed.warnings(last) for last in (21, 22, 23)] == [[accuracy, drift], [accuracy], []]
