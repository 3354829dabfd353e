"""The rules of the quarantine: strikes, their window, and its size limit."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.members.quarantine import Quarantine, QuarantinedDevice
from fleetfed.shared.wire import codec, limits


def struck(*rounds: int, device: str = "d-1") -> Quarantine:
    known = Quarantine()
    for number in rounds:
        known = known.add_outliers({device: (4.5, "g-1")}, round=number, now=1000 * number, limit=3)
    return known


def test_three_strikes_within_the_window_quarantine_a_device() -> None:
    assert not struck(1, 2).quarantined
    entry = struck(1, 2, 9).quarantined["d-1"]
    assert (entry.since, entry.round, entry.by) == (9000, 9, "")
    assert entry.reason == "an outlier in 3 of the last 20 rounds (scores 4.5, 4.5, 4.5)"


def test_strikes_expire_outside_the_window() -> None:
    assert not struck(1, 2, 22).quarantined
    assert Quarantine() == struck(1).add_outliers({}, round=21, now=0, limit=3)


def test_unquarantined_device_starts_with_no_strikes() -> None:
    known = struck(1, 2, 3).remove("d-1")
    assert known == Quarantine()
    assert not known.add_outliers({"d-1": (9.0, "g-1")}, round=4, now=0, limit=3).quarantined


def test_zero_strikes_setting_disables_automatic_quarantine() -> None:
    known = Quarantine()
    for number in range(20):
        known = known.add_outliers({"d-1": (99.0, "g-1")}, round=number, now=0, limit=0)
    assert not known.quarantined


def test_manual_quarantine_adds_a_device_unless_the_list_is_full() -> None:
    known = Quarantine().add("d-9", QuarantinedDevice(reason="smoke", since=5, round=1, by="ann"))
    assert known.quarantined == {"d-9": QuarantinedDevice(reason="smoke", since=5, round=1, by="ann")}
    entry = QuarantinedDevice(reason="x", since=0, round=0)
    full = Quarantine(quarantined={f"d-{i}": entry for i in range(limits.MAX_QUARANTINED_DEVICES)})
    assert full.add("one-more", entry) == full


def test_quarantine_state_round_trips_through_the_codec() -> None:
    known = struck(1, 2, 3, device="d-2")
    raw = codec.encode(known)
    assert codec.decode(Quarantine, raw, limit=len(raw)) == known
