"""Covers a verifier whose stored revocation list cannot be read."""

from __future__ import annotations

import pytest
from fleetfed_testing.newer_data import signed_with_limit
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.envelope import parse_header
from fleetfed.shared.wire.messages import Revocations

FLEET = SignedFleet(policy=UNRESTRICTED_POLICY)
LIST = FLEET.revocations(3, (77,))
NEWER = signed_with_limit(LIST, FLEET.signer("authority", Role.AUTHORITY, "_"))


@pytest.mark.parametrize(
    ("stored", "reason"),
    [(NEWER, "unknown_version"), (parse_header(NEWER).encode(), "unknown_version"), (LIST[:-1], "stale_trust")],
    ids=["unknown field", "unknown field in the short list", "corrupt body"],
)
def test_nothing_is_accepted_until_a_list_of_the_same_version_arrives(stored: bytes, reason: str) -> None:
    verifier, now, plan, manifest = FLEET.verifier(), FLEET.time(), FLEET.plan()[0], FLEET.model(1)[0]
    assert not verifier.restore_or_wait(stored, now=now, short=True)
    assert verifier.lacks_list
    assert verifier.too_old == ("Revocations.limit" if reason == "unknown_version" else "")
    with pytest.raises(RemoteProtocolError, match="replayed"):
        verifier.revoke(Revocations(version=2))
    with pytest.raises(RemoteProtocolError, match=f"^{reason}"):
        verifier.check_plan(plan, now=now)
    with pytest.raises(RemoteProtocolError, match=f"^{reason}"):
        verifier.check_manifest(manifest)
    with pytest.raises(RemoteProtocolError, match=f"^{reason}"):
        verifier.require_list()
    assert verifier.restore_or_wait(LIST, now=now)
    assert (verifier.too_old, verifier.list_problem, verifier.is_revoked(77)) == ("", "", True)
    verifier.check_plan(plan, now=now)


def test_version_in_a_list_with_a_wrong_signature_blocks_no_replacement() -> None:
    verifier = FLEET.verifier()
    verifier.restore_or_wait(LIST.replace(b"version\x03", b"version\x7f", 1), now=FLEET.time())
    assert "bad_signature" in verifier.list_problem
    assert verifier.revoke(Revocations(version=1))


def test_unread_list_also_blocks_a_follower_and_is_named_as_the_cause() -> None:
    leader, follower = FLEET.verifier(), FLEET.verifier()
    leader.restore_or_wait(LIST[:-1], now=FLEET.time())
    follower.follow(leader)
    with pytest.raises(RemoteProtocolError, match="stale_trust: the stored revocation list cannot be read"):
        follower.check_plan(FLEET.plan()[0], now=FLEET.time())


def test_stored_header_without_its_body_is_unread_by_default() -> None:
    verifier = FLEET.verifier()
    assert not verifier.restore_or_wait(parse_header(LIST).encode(), now=FLEET.time())
    assert verifier.lacks_list


def test_list_of_the_identity_replaces_no_list_of_unknown_version_but_keeps_older_ones_out() -> None:
    verifier = FLEET.verifier()
    verifier.restore_or_wait(b"rubbish", now=FLEET.time())
    assert not verifier.adopt(LIST)
    assert verifier.lacks_list
    with pytest.raises(RemoteProtocolError, match="replayed"):
        verifier.revoke(Revocations(version=2))
    assert verifier.revoke(Revocations(version=3))


def test_list_of_the_identity_replaces_an_unread_list_only_if_it_is_newer() -> None:
    verifier = FLEET.verifier()
    verifier.restore_or_wait(NEWER, now=FLEET.time())
    assert not verifier.adopt(LIST)
    assert verifier.lacks_list
    assert verifier.adopt(FLEET.revocations(4, (77,)))
    assert not verifier.lacks_list


def test_corrupt_list_of_the_identity_is_ignored_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    verifier = FLEET.verifier()
    assert not verifier.adopt(LIST[:-1])
    assert not verifier.has_list
    assert "ignored the revocation list in the identity directory" in caplog.text
