"""An evaluation request changes the configuration of its round."""

from __future__ import annotations

from fleetfed_testing.coordinator_harness import plain_rounds

from fleetfed.cloud_coordinator.coordinator.machine.events import MeasurementRequested


def test_a_measurement_replaces_only_the_selection_of_the_run() -> None:
    training = plain_rounds(quorum_minimum=4, fraction=0.1, labels={"ward": "1"})
    evaluation = MeasurementRequested(fraction=0.5, labels={"ward": "2"}).apply(training)
    assert evaluation == plain_rounds(quorum_minimum=4, fraction=0.5, labels={"ward": "2"})
