"""What operators read about the members that a round waits for."""

from __future__ import annotations

from fleetfed.shared.control.awaited import Naming, describe_absent, describe_awaited
from fleetfed.shared.wire.messages import MissingAnswer, Status

NOW = 1_000_000


def status(*expected: str, gone: tuple[str, ...] = (), **changes: object) -> Status:
    missing = (
        *(MissingAnswer(member=name, site="north", until=NOW + 200_000) for name in expected),
        *(MissingAnswer(member=name, site="north") for name in gone),
    )
    return Status(**{"state": "collecting", "round": 3, "version": 2, "missing": missing, **changes})  # type: ignore[arg-type]


def test_awaited_members_are_listed_with_site_and_remaining_time() -> None:
    assert describe_awaited(status("d-07", gone=("d-09",)), now=NOW) == "d-07 (north), at most 3 min 20 s more"


def test_long_list_of_awaited_members_is_truncated_with_a_count() -> None:
    many = status(*(f"d-{number}" for number in range(9)), accepted=90, expected=200)
    assert describe_awaited(many, now=NOW).startswith(
        "d-0 (north), d-1 (north), d-2 (north), d-3 (north), d-4 (north) and 105 "
    )


def test_gateway_in_the_coordinator_site_is_listed_without_site() -> None:
    missing = (MissingAnswer(member="g-south", site="_", until=NOW + 8_000),)
    assert describe_awaited(status(missing=missing), now=NOW) == "g-south, at most 8 s more"


def test_terminal_escape_sequences_in_member_names_are_escaped() -> None:
    assert describe_awaited(status("d\x1b[2J"), now=NOW).startswith("d\\x1b[2J (north)")


def test_stale_status_reports_zero_remaining_time() -> None:
    assert describe_awaited(status("d-07"), now=NOW + 10**9).endswith("at most 0 s more")


def test_absent_members_are_listed_separately_from_awaited_members() -> None:
    assert describe_absent(status("d-07", gone=("d-08", "d-09"))) == "d-08 (north), d-09 (north)"
    assert describe_awaited(status(gone=("d-09",)), now=NOW) == describe_absent(status("d-07")) == ""


def test_members_are_sorted_by_name_and_have_a_site_only_if_there_are_several() -> None:
    def said(*sites: str) -> str:
        naming = Naming(names={"d-1": "pi-10", "d-2": "pi-9"}, sites=frozenset(sites))
        return describe_absent(status(gone=("d-1", "d-2", "d-3")), naming=naming)

    assert said("north") == "d-3, pi-9, pi-10"
    assert said("north", "south") == said("region") == said() == "d-3 (north), pi-9 (north), pi-10 (north)"
