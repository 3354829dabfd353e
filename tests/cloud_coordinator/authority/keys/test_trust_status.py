"""What `fleetfed keys status` asks the owners to do, and when."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.key_directory import NOW, move_away, online, owners

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.owners import ROOT_DAYS, TARGETS_DAYS
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.cloud_coordinator.authority.keys.trust_status import list_status
from fleetfed.cloud_coordinator.coordinator.control.report import trust_status
from fleetfed.shared.clock import DAY
from fleetfed.shared.control.replies import TrustStatus
from fleetfed.shared.trust.store import WARN_BEFORE


def warnings_of(keyring: Keyring, live: TrustStatus | None = None, *, now: int = NOW) -> dict[str, str]:
    return {row.role: row.warning for row in list_status(owners(keyring), keyring, live, now=now) if row.warning}


def published(keyring: Keyring, tmp_path: Path) -> TrustStatus:
    """Return the status that a coordinator reports after it has started."""
    coordinator = online(keyring, tmp_path)
    coordinator.start(now=NOW)
    return trust_status(coordinator.store.status(NOW))


@pytest.mark.parametrize(("role", "days"), [("root", ROOT_DAYS), ("targets", TARGETS_DAYS)])
def test_renewal_warning_starts_exactly_at_the_warning_threshold(keyring: Keyring, role: str, days: int) -> None:
    due = NOW + days * DAY - WARN_BEFORE[role]
    assert role not in warnings_of(keyring, now=due - 1)
    assert warnings_of(keyring, now=due)[role] == f"fleetfed keys renew {role}"


def test_expired_timestamp_warns_to_check_the_coordinator(keyring: Keyring, tmp_path: Path) -> None:
    live = published(keyring, tmp_path)
    assert warnings_of(keyring, live) == {}
    assert warnings_of(keyring, live, now=NOW + DAY) == {"timestamp": "check that the coordinator is running"}


def test_unpublished_targets_warning_suggests_keys_publish(keyring: Keyring, tmp_path: Path) -> None:
    live, mine = published(keyring, tmp_path), owners(keyring)
    mine.stage_targets(now=NOW, days=1)
    mine.sign()
    assert warnings_of(keyring, live) == {"targets": "fleetfed keys renew targets; fleetfed keys publish"}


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


def test_coordinator_certificate_warns_60_days_before_expiry(keyring: Keyring) -> None:
    (certificate,) = keyring.online(MemberRole.COORDINATOR)
    assert "coordinator" not in warnings_of(keyring, now=certificate.not_after - 61 * DAY)
    assert "issue a new identity" in warnings_of(keyring, now=certificate.not_after - 59 * DAY)["coordinator"]
