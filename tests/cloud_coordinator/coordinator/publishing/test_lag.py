"""What a coordinator that is behind its fleet waits for."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.publishing.lag import Lag


def test_catch_up_reason_takes_precedence_over_outdated_database() -> None:
    assert Lag().reason == ""
    assert Lag(outdated="a newer backup").reason == "a newer backup"
    assert Lag(behind="version 7", outdated="a newer backup").reason == "version 7"
