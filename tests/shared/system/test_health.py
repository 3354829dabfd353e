"""Whether a status file is that of a program that is well."""

from fleetfed.shared.system import health
from fleetfed.shared.system.health import HEARTBEAT_SECONDS, STALE_STATUS_SECONDS, find_problem

NOW = 1_700_000_000_000


def test_fresh_status_without_not_ready_reason_is_healthy() -> None:
    assert find_problem({"updated": NOW - 1000, "not_ready_reason": ""}, now=NOW) == ""


def test_health_check_reports_the_not_ready_reason() -> None:
    assert (
        find_problem({"updated": NOW, "not_ready_reason": "not connected upstream"}, now=NOW)
        == "not connected upstream"
    )


def test_stale_status_reports_the_service_as_stopped_or_stuck() -> None:
    found = find_problem({"updated": NOW - 61_000, "not_ready_reason": ""}, now=NOW)
    assert found == "the status is 61 s old, but the limit is 60 s: the service is not running or is stuck"


def test_status_with_future_timestamp_is_healthy() -> None:
    assert find_problem({"updated": NOW + 3_600_000, "not_ready_reason": ""}, now=NOW) == ""


def test_status_without_health_fields_is_unhealthy() -> None:
    assert "no timestamp" in find_problem({"id": "g-north"}, now=NOW)


def test_staleness_limit_tolerates_two_missed_status_writes() -> None:
    assert STALE_STATUS_SECONDS >= 3 * HEARTBEAT_SECONDS


def test_status_lines_show_readable_timestamps_and_trust_state() -> None:
    trust = {"policy": 3, "expires": 1_790_000_000_000, "stale": False, "versions": {"root": 1}, "warnings": []}
    status = {"updated": 1_790_000_000_000, "trust": trust, "rejected": {"late": 2}, "certificates": [], "clock": ""}
    assert health.lines(status) == [
        "certificates  none",
        "clock         none",
        "rejected      late 2",
        "trust         policy 3, valid until 2026-09-21 14:13:20 UTC",
        "updated       2026-09-21 14:13:20 UTC",
    ]
    stale = health.lines({"trust": trust | {"stale": True, "warnings": ["root expires in 3 days"]}})
    assert stale == ["trust  policy 3, EXPIRED since 2026-09-21 14:13:20 UTC; root expires in 3 days"]
