"""The rounds in replies and in the published status."""

from __future__ import annotations

from fleetfed_testing.replies import reply_table

from fleetfed.shared.control.replies import RoundRow, history_of
from fleetfed.shared.wire.messages import Status
from fleetfed.shared.wire.metric import Metric, Score


def test_the_history_of_a_status_has_each_rounds_score() -> None:
    rows = (reply_table(RoundRow, round=1, recall=0.1), reply_table(RoundRow, round=2, accuracy=0.5))
    history = history_of(Status(state="idle", round=2, version=3, history=rows))
    assert [(row.round, row.score) for row in history] == [(1, None), (2, Score(Metric.ACCURACY, 0.5))]
