"""An evaluation request changes the configuration of its round."""

from __future__ import annotations

from fleetfed_testing.coordinator_harness import plain_rounds

from fleetfed.cloud_coordinator.coordinator.events import EvaluationRequested
from fleetfed.shared.wire.messages import Robust


def test_an_evaluation_selects_its_own_devices_and_drops_the_settings_for_deltas() -> None:
    training = plain_rounds(quorum_minimum=4, fraction=0.1, labels={"ward": "1"}, robust=Robust.MEDIAN)
    evaluation = EvaluationRequested(fraction=0.5, labels={"ward": "2"}).apply(training)
    assert evaluation == plain_rounds(quorum_minimum=4, fraction=0.5, labels={"ward": "2"})
