"""What `fleetfed keys status` asks the owners to do, and when."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.key_directory import NOW, move_away, online, owners

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.cloud_coordinator.authority.keys.trust_status import list_status
from fleetfed.cloud_coordinator.coordinator.control.report import trust_status
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.control.replies import TrustStatus


def warnings_of(keyring: Keyring, live: TrustStatus | None = None, *, now: int = NOW) -> dict[str, str]:
    return {row.role: row.warning for row in list_status(owners(keyring), keyring, live, now=now) if row.warning}


def published(keyring: Keyring, tmp_path: Path) -> TrustStatus:
    """Return the status that a coordinator reports after it has started."""
    coordinator = online(keyring, tmp_path)
    coordinator.start(now=NOW)
    return trust_status(coordinator.store.status(NOW))


@pytest.mark.parametrize("role", ["root", "targets"])
def test_renewal_warning_starts_after_a_year(keyring: Keyring, role: str) -> None:
    due = NOW + 365 * DAY_MS
    assert role not in warnings_of(keyring, now=due - 1)
    assert warnings_of(keyring, now=due)[role] == "fleetfed keys renew-metadata"


def test_expired_timestamp_warns_to_check_the_coordinator(keyring: Keyring, tmp_path: Path) -> None:
    live = published(keyring, tmp_path)
    assert warnings_of(keyring, live) == {}
    assert warnings_of(keyring, live, now=NOW + DAY_MS) == {"timestamp": "check that the coordinator is running"}


def test_unpublished_targets_warning_suggests_keys_publish(keyring: Keyring, tmp_path: Path) -> None:
    live, mine = published(keyring, tmp_path), owners(keyring)
    mine.stage_targets(now=NOW, days=1)
    mine.sign()
    assert warnings_of(keyring, live) == {"targets": "fleetfed keys renew-metadata; fleetfed keys publish"}


def test_coordinator_without_metadata_warns_for_root_and_targets(keyring: Keyring) -> None:
    unpublished = TrustStatus(versions={}, expiries={}, policy=0, expires=0, stale=True, warnings=())
    assert warnings_of(keyring, unpublished) == {"root": "fleetfed keys publish", "targets": "fleetfed keys publish"}


def test_unlisted_coordinator_warning_names_the_missing_signatures(keyring: Keyring, tmp_path: Path) -> None:
    move_away(keyring, tmp_path)
    update_trust(keyring, keyring.issue([NewMember(id="second", role=MemberRole.COORDINATOR)], now=NOW), now=NOW)
    found = warnings_of(keyring)
    assert found.keys() == {"targets", "coordinator"}
    assert found["targets"].startswith("fleetfed keys sign: 2 more of targets-")
    assert found["coordinator"].startswith("not listed in targets")


@pytest.mark.long_cases
@pytest.mark.parametrize("role", MemberRole)
def test_limited_certificate_of_any_role_warns_60_days_ahead_until_extended(keyring: Keyring, role: MemberRole) -> None:
    site = "east" if role in (MemberRole.DEVICE, MemberRole.GATEWAY) else "_"
    member = NewMember(id="short", role=role, site=site, days=100, hosts=("host",) if role.is_server else ())
    update_trust(keyring, keyring.issue([member], now=NOW), now=NOW)
    assert warnings_of(keyring, now=NOW + 39 * DAY_MS) == {}
    assert warnings_of(keyring, now=NOW + 40 * DAY_MS) == {role: "fleetfed keys renew-certificates short"}
    keyring.extend(["short"], now=NOW + 200 * DAY_MS)
    assert warnings_of(keyring, now=NOW + 239 * DAY_MS) == {}
