"""Every rule of the update workflow (TUF specification, section 5), each named for what an attacker would try.

Also covers `files`.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.newer_data import with_limit
from fleetfed_testing.trust_repository import DAY, NOW, Owners, key, keys
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.authority.keys.trust_files import render_policy
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.metadata import TrustSet, parse_files, roots_of
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, Policy
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import key_id
from fleetfed.shared.wire.messages import Mode
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, TrustBundle

BAD, STALE = RejectReason.BAD_METADATA, RejectReason.STALE_TRUST


def member(owners: Owners) -> TrustSet:
    """A member that was enrolled with the first root and has seen what is current."""
    trust = TrustSet(owners.roots[0])
    assert trust.update(owners.bundle(), now=NOW)
    return trust


def rejected(trust: TrustSet, data: bytes, reason: RejectReason = BAD, *, now: int = NOW) -> None:
    """Rejected, with nothing changed, and an honest bundle is still welcome after it."""
    before = trust.root, trust.bundle, trust.trust
    with pytest.raises(RemoteProtocolError) as error:
        trust.update(data, now=now)
    assert error.value.reason is reason, error.value
    assert (trust.root, trust.bundle, trust.trust) == before


def listing(owners: Owners, targets: bytes, **changes: Any) -> bytes:
    """A bundle whose snapshot and timestamp name these parts."""
    snapshot = owners.snapshot(targets, [owners.snapshot_key])
    timestamp = owners.timestamp(snapshot, [owners.timestamp_key])
    return owners.bundle(targets=targets, snapshot=snapshot, timestamp=timestamp, **changes)


def test_bundle_provides_policy_coordinators_authorities_and_expiry() -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=4, modes=(Mode.SECURE,), cards=(b"c" * 32,)))
    trust = member(owners).trust
    assert trust is not None
    assert trust.policy == owners.policy
    assert trust.coordinators == {key("coordinator").id}
    assert [each.public_key for each in trust.authorities] == [owners.authority.public]
    assert trust.expires == NOW + DAY
    assert trust.issued == NOW
    assert trust.versions == {"root": 1, "targets": 1, "snapshot": 1, "timestamp": 1}


# --- Root -------------------------------------------------------------------------------------------------------------


def test_root_rotation_chain_is_followed_to_the_latest_root() -> None:
    owners = Owners()
    trust = member(owners)
    owners.root_keys = keys("root", generation=2)
    owners.root_()
    owners.root_keys = keys("root", generation=3)
    owners.root_()
    owners.next()
    assert trust.update(owners.bundle(), now=NOW)
    assert trust.root == owners.roots[-1]


def test_root_that_skips_a_version_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.root_()
    third = owners.root_(version=3, keep=False)
    owners.roots.pop()
    owners.next()
    rejected(trust, owners.bundle(roots=(owners.roots[0], third)))


def test_new_root_below_the_threshold_of_old_keys_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    old = owners.root_keys
    owners.root_keys = keys("stolen")
    owners.next()
    hostile = owners.root_(signers=[*owners.root_keys, old[0]], keep=False)
    rejected(trust, owners.bundle(roots=(owners.roots[0], hostile)))


def test_new_root_below_the_threshold_of_its_own_keys_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    old, owners.root_keys = owners.root_keys, keys("root", generation=2)
    owners.next()
    hostile = owners.root_(signers=[*old, owners.root_keys[0]], keep=False)
    rejected(trust, owners.bundle(roots=(owners.roots[0], hostile)))


def test_initial_root_below_its_signature_threshold_is_rejected() -> None:
    owners = Owners()
    with pytest.raises(RemoteProtocolError, match="signed by 1/2 keys"):
        TrustSet(owners.root_(signers=owners.root_keys[:1]))


def test_root_listing_one_key_under_two_ids_is_rejected() -> None:
    owners = Owners()
    root = json.loads(owners.roots[0])
    stolen = owners.root_keys[0]
    second = "f" * 32
    root["signed"]["keys"][second] = root["signed"]["keys"][stolen.id.hex()]
    root["signed"]["roles"]["root"]["keyids"] = [stolen.id.hex(), second]
    with pytest.raises(RemoteProtocolError, match="does not match its key"):
        TrustSet(json.dumps(root).encode())


def test_duplicate_signature_does_not_count_toward_the_threshold() -> None:
    owners = Owners()
    trust = member(owners)
    owners.next("targets")
    targets = json.loads(owners.targets(owners.files(), owners.targets_keys[:1]))
    targets["signatures"] *= 2
    rejected(trust, listing(owners, json.dumps(targets).encode()))


def test_root_with_non_ed25519_key_is_rejected() -> None:
    root = json.loads(Owners().roots[0])
    for each in root["signed"]["keys"].values():
        each |= {"keytype": "rsa", "scheme": "rsassa-pss-sha256", "keyval": {"public": "pem"}}
    with pytest.raises(RemoteProtocolError, match="not an Ed25519 key"):
        TrustSet(json.dumps(root).encode())


def test_expiry_is_checked_only_for_the_last_root_in_the_chain() -> None:
    owners = Owners()
    trust = member(owners)
    owners.days["root"] = -1
    owners.root_()
    owners.next()
    with pytest.raises(RemoteProtocolError) as error:
        trust.update(owners.bundle(), now=NOW)
    assert error.value.reason is STALE
    owners.days["root"] = 365
    owners.root_()
    assert trust.update(owners.bundle(), now=NOW)


def test_newer_root_takes_effect_even_when_other_metadata_is_withheld() -> None:
    owners = Owners()
    trust = member(owners)
    old = owners.parts()
    owners.targets_keys = keys("targets", generation=2)
    owners.root_()
    with pytest.raises(RemoteProtocolError) as error:
        trust.update(codec.encode(replace(old, roots=tuple(owners.roots))), now=NOW)
    assert error.value.reason is BAD
    assert trust.root == owners.roots[-1]
    # What keys that are gone have signed is kept to infer by, and is not current.
    assert trust.trust is not None
    assert trust.trust.expires == 0
    owners.next("targets")
    assert trust.update(owners.bundle(), now=NOW)
    assert trust.trust.expires > 0


# --- Timestamp --------------------------------------------------------------------------------------------------------


def test_timestamp_rollback_is_rejected() -> None:
    owners = Owners()
    old = owners.bundle()
    owners.next()
    rejected(member(owners), old)


def test_repeated_timestamp_is_ignored_without_error() -> None:
    owners = Owners()
    trust = member(owners)
    before = trust.trust
    assert not trust.update(owners.bundle(), now=NOW)
    assert not trust.update(owners.bundle(), now=NOW + 30 * DAY)
    assert trust.trust == before


def test_expired_timestamp_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.next()
    rejected(trust, owners.bundle(), STALE, now=NOW + DAY)


def test_timestamp_signed_with_the_wrong_key_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.next()
    rejected(trust, owners.bundle(signers={"timestamp": [owners.snapshot_key]}))


def test_older_timestamp_for_the_same_snapshot_is_rejected() -> None:
    owners = Owners()
    old = owners.bundle()
    owners.versions["timestamp"] = 2
    rejected(member(owners), old)


@pytest.mark.parametrize(
    ("stated", "issued"), [(1, 1), (NOW + DAY, NOW + DAY), (NOW + DAY + 1, 0), (-1, 0), (True, 0), ("absent", 0)]
)
def test_issue_time_is_used_only_when_valid(stated: Any, issued: int, monkeypatch: pytest.MonkeyPatch) -> None:
    owners = Owners(issued=stated)
    trust, bundle = TrustSet(owners.roots[0]), owners.bundle()
    if stated == "absent":
        monkeypatch.setattr(tuf, "ISSUED_AT_FIELD", "x-other")
    trust.update(bundle, now=NOW)
    assert trust.trust is not None
    assert trust.trust.issued == issued


@pytest.mark.parametrize(("days", "is_used"), [(90, True), (91, False), (40_000, False)])
def test_the_timestamp_key_cannot_set_a_clock_beyond_the_owners_metadata(days: int, is_used: bool) -> None:
    owners = Owners(issued=NOW + days * DAY)
    owners.days["timestamp"] = 50_000
    trust = member(owners).trust
    assert trust is not None
    assert trust.issued == (owners.issued if is_used else 0)


def test_newer_timestamp_referencing_an_older_snapshot_is_rejected() -> None:
    owners = Owners()
    owners.versions["snapshot"] = 5
    trust = member(owners)
    owners.versions |= {"timestamp": 2, "snapshot": 4}
    rejected(trust, owners.bundle())


# --- Snapshot ---------------------------------------------------------------------------------------------------------


def test_snapshot_not_referenced_by_the_timestamp_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.next("targets")
    other = owners.parts().snapshot
    owners.next()
    rejected(trust, owners.bundle(snapshot=other))


def test_snapshot_version_mismatch_with_timestamp_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.next()
    parts = owners.parts()
    owners.versions["snapshot"] += 1
    rejected(trust, codec.encode(replace(parts, timestamp=owners.timestamp(parts.snapshot, [owners.timestamp_key]))))


def test_targets_hash_mismatch_with_snapshot_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.next("targets")
    parts = owners.parts()
    owners.days["targets"] += 1
    rejected(trust, codec.encode(replace(parts, targets=owners.parts().targets)))


def test_snapshot_hash_mismatch_with_timestamp_is_rejected() -> None:
    owners = Owners()
    other = owners.parts().snapshot
    owners.days["snapshot"] += 1
    rejected(TrustSet(owners.roots[0]), owners.bundle(snapshot=other))


def test_snapshot_signed_with_the_wrong_key_is_rejected() -> None:
    owners = Owners()
    rejected(TrustSet(owners.roots[0]), owners.bundle(signers={"snapshot": [owners.timestamp_key]}))


def test_targets_version_mismatch_with_snapshot_is_rejected() -> None:
    owners = Owners()
    targets = owners.parts().targets
    owners.next("targets")
    rejected(TrustSet(owners.roots[0]), listing(owners, targets))


def test_snapshot_without_targets_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    owners = Owners()
    with monkeypatch.context() as patch:
        patch.setattr(tuf, "TARGETS_METADATA_FILE", "other.json")
        bundle = owners.bundle()
    rejected(TrustSet(owners.roots[0]), bundle)


def test_snapshot_that_drops_a_file_is_rejected() -> None:
    owners = Owners(extra_meta={"more.json": 1})
    trust = member(owners)
    owners.extra_meta = {}
    owners.next()
    rejected(trust, owners.bundle())


def test_snapshot_that_rolls_back_a_file_version_is_rejected() -> None:
    owners = Owners(extra_meta={"more.json": 2})
    trust = member(owners)
    owners.extra_meta = {"more.json": 1}
    owners.next()
    rejected(trust, owners.bundle())


def test_expired_snapshot_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.days["snapshot"] = 0
    owners.next()
    rejected(trust, owners.bundle(), STALE)


# --- Targets and files ------------------------------------------------------------------------------------------------


def test_old_policy_replayed_under_a_new_timestamp_is_rejected() -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=1))
    weak = owners.parts()
    owners.policy = replace(UNRESTRICTED_POLICY, version=2, modes=(Mode.SECURE,))
    owners.next("targets")
    trust = member(owners)
    owners.next()
    owners.versions["targets"] = 1
    snapshot = owners.snapshot(weak.targets, [owners.snapshot_key])
    timestamp = owners.timestamp(snapshot, [owners.timestamp_key])
    rejected(trust, codec.encode(replace(weak, snapshot=snapshot, timestamp=timestamp)))


def test_policy_signed_by_online_keys_or_too_few_targets_keys_is_rejected() -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=1, modes=(Mode.SECURE,)))
    trust = member(owners)
    owners.policy = replace(UNRESTRICTED_POLICY, version=2)
    owners.next("targets")
    rejected(trust, owners.bundle(signers={"targets": [owners.timestamp_key, owners.snapshot_key]}))
    rejected(trust, owners.bundle(signers={"targets": owners.targets_keys[:1]}))


def test_modified_or_missing_policy_file_is_rejected() -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=1, modes=(Mode.SECURE,)))
    trust = member(owners)
    owners.next()
    good = owners.files()
    weaker = render_policy(replace(UNRESTRICTED_POLICY, version=1)).encode()
    assert len(weaker) != len(good[files.POLICY_FILE])
    rejected(trust, owners.bundle(files={**good, files.POLICY_FILE: weaker}))
    same_length = good[files.POLICY_FILE].replace(b'"secure"', b'"plain"')
    rejected(trust, owners.bundle(files={**good, files.POLICY_FILE: same_length}))
    del good[files.POLICY_FILE]
    rejected(trust, owners.bundle(files=good))


def test_policy_with_an_unknown_rule_is_kept_and_marks_the_member_as_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    owners = Owners()
    trust = member(owners)
    owners.next("targets")
    monkeypatch.setattr(
        "fleetfed_testing.trust_repository.render_policy",
        lambda policy: render_policy(policy) + "forbid_everything = true\n",
    )
    assert trust.update(owners.bundle(), now=NOW)
    assert trust.trust is not None
    assert trust.trust.too_old == "policy.forbid_everything"
    restarted = TrustSet(trust.root)
    restarted.load(trust.bundle)
    assert restarted.trust == trust.trust


def test_expired_targets_metadata_is_rejected() -> None:
    owners = Owners()
    trust = member(owners)
    owners.days["targets"] = 0
    owners.next("targets")
    rejected(trust, owners.bundle(), STALE)


@pytest.mark.parametrize(("named", "version"), [(3, 3), ("3", 0), (True, 0), (None, 0)])
def test_timestamp_names_a_revocation_list_only_with_an_integer(named: object, version: int) -> None:
    trust = member(Owners(revocations=named)).trust
    assert trust is not None
    assert trust.revocations == version


def test_files_not_listed_in_targets_are_ignored() -> None:
    owners = Owners()
    trust = TrustSet(owners.roots[0])
    assert trust.update(listing(owners, owners.targets({}, owners.targets_keys)), now=NOW)
    assert trust.trust is not None
    assert (trust.trust.policy, trust.trust.authorities) == (Policy(), ())


def test_trust_expires_at_the_earliest_metadata_expiry() -> None:
    owners = Owners(days={"root": 365, "targets": 2, "snapshot": 7, "timestamp": 3})
    trust = member(owners).trust
    assert trust is not None
    assert trust.expires == NOW + 2 * DAY


# --- Recovery ---------------------------------------------------------------------------------------------------------


def test_online_key_rotation_recovers_from_a_fast_forward_attack() -> None:
    owners = Owners()
    trust = member(owners)
    honest = dict(owners.versions)
    owners.versions |= {"timestamp": 2**62, "snapshot": 2**62}
    owners.extra_meta = {"more.json": 2**62}
    assert trust.update(owners.bundle(), now=NOW)
    owners.versions, owners.extra_meta = honest, {}
    owners.next()
    rejected(trust, owners.bundle())
    owners.timestamp_key, owners.snapshot_key = key("timestamp-2"), key("snapshot-2")
    owners.root_()
    assert trust.update(owners.bundle(), now=NOW)
    assert trust.trust is not None
    assert trust.trust.versions["timestamp"] == owners.versions["timestamp"]


def test_targets_key_rotation_resets_the_targets_version() -> None:
    owners = Owners()
    owners.next("targets")
    trust = member(owners)
    owners.targets_keys = keys("targets", generation=2)
    owners.root_()
    owners.versions["targets"] = 1
    owners.next()
    with pytest.raises(RemoteProtocolError):
        trust.update(owners.bundle(timestamp=b""), now=NOW)
    assert trust.update(owners.bundle(), now=NOW)


def test_new_root_with_unchanged_online_keys_keeps_rollback_protection() -> None:
    owners = Owners()
    old = dict(owners.versions)
    owners.next()
    trust, bundle = member(owners), owners.bundle()
    owners.root_()
    owners.versions = old
    with pytest.raises(RemoteProtocolError, match=r"version 1 is older than the active version \(2\)"):
        trust.update(owners.bundle(), now=NOW)
    assert trust.trust is not None
    assert trust.trust.expires > 0, "the new root stands for all that is active"
    assert trust.bundle == bundle


def test_stored_bundle_is_loaded_after_restart_without_expiry_check() -> None:
    owners = Owners()
    owners.root_()
    trust = member(owners)
    again = TrustSet(owners.roots[0])
    again.load(trust.bundle)
    assert again.trust == trust.trust
    # And what it says is a floor, as before.
    owners.versions["timestamp"] = 1
    assert not again.update(owners.bundle(), now=NOW)


def test_floor_keeps_its_signers_when_the_same_targets_arrive_with_other_signatures() -> None:
    owners = Owners()
    trust = member(owners)
    floor = trust.checkpoint().floor
    owners.next()
    assert trust.update(owners.bundle(signers={"targets": owners.targets_keys[:2]}), now=NOW)
    assert trust.checkpoint().floor == floor


def test_resuming_from_two_floors_of_the_same_version_keeps_the_first() -> None:
    owners = Owners()
    first = member(owners).checkpoint()
    second = replace(first, floor=replace(first.floor, signers=first.floor.signers[:2]))
    assert TrustSet.resume([first, second]).checkpoint().floor == first.floor


def test_member_that_followed_a_rotation_is_of_the_same_fleet_as_the_new_root() -> None:
    owners = Owners()
    new_root = owners.root_()
    assert member(owners).checkpoint().is_same_fleet(TrustSet(new_root).checkpoint())


def test_pinned_bundle_does_not_vouch_for_a_foreign_root_after_the_pinned_one() -> None:
    owners = Owners()
    foreign_root = Owners(root_keys=keys("foreign")).root_()
    trust = TrustSet(owners.roots[0])
    with pytest.raises(RemoteProtocolError, match="bad_metadata"):
        trust.load_pinned(owners.bundle(roots=(owners.roots[0], foreign_root)))
    assert not trust.checkpoint().is_same_fleet(TrustSet(foreign_root).checkpoint())


def test_bundle_without_snapshot_and_timestamp_loads_as_expired_trust() -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=3))
    trust = TrustSet(owners.roots[0])
    trust.load(owners.bundle(snapshot=b"", timestamp=b""))
    assert trust.trust is not None
    assert trust.trust.policy == owners.policy
    assert trust.trust.expires == 0
    assert trust.trust.issued == 0
    with pytest.raises(RemoteProtocolError):
        trust.update(owners.bundle(snapshot=b"", timestamp=b""), now=NOW)
    with pytest.raises(RemoteProtocolError):
        trust.load(owners.bundle(snapshot=b"", timestamp=b"", signers={"targets": [owners.timestamp_key]}))
    assert trust.update(owners.bundle(), now=NOW)


# --- Bytes ------------------------------------------------------------------------------------------------------------


def test_oversized_bundle_or_root_is_rejected_before_parsing() -> None:
    trust = member(Owners())
    rejected(trust, b"\xff" * (MAX_BUNDLE_BYTES + 1), RejectReason.TOO_LARGE)
    with pytest.raises(RemoteProtocolError, match="too_large"):
        TrustSet(b" " * (32 * 1024 + 1))
    TrustSet(trust.root.ljust(32 * 1024))


def test_bundle_with_different_format_version_is_rejected() -> None:
    owners = Owners()
    with pytest.raises(RemoteProtocolError, match=r"unknown_version: the trust metadata .*1"):
        TrustSet(owners.roots[0]).update(owners.bundle(format=1), now=NOW)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda text: text.replace('"version":2', '"version":2.5', 1),
        lambda text: text.replace('"version":2', '"version":' + "9" * 30, 1),
        lambda text: text.replace('"version":2', '"version":true', 1),
        lambda text: text.replace('"_type":"timestamp"', '"_type":"snapshot"'),
        lambda text: "[" * 50_000,
        lambda text: "{}",
        lambda text: text.replace('"sig":"', '"sig":"zz'),
        lambda text: text.replace('"sig":"', '"sig":["').replace('"}],"signed"', '"]}],"signed"'),
    ],
)
def test_malformed_timestamp_json_is_rejected(spoil: Callable[[str], str]) -> None:
    owners = Owners()
    trust = member(owners)
    owners.next()
    parts = owners.parts()
    spoiled = spoil(parts.timestamp.decode()).encode()
    assert spoiled != parts.timestamp
    rejected(trust, codec.encode(replace(parts, timestamp=spoiled)))


@given(st.data())
@settings(max_examples=150, deadline=None)
@pytest.mark.long
def test_flipped_bit_in_bundle_never_yields_tampered_trust(data: Any) -> None:
    owners = Owners()
    trust = member(owners)
    owners.policy = replace(UNRESTRICTED_POLICY, version=2, modes=(Mode.SECURE,))
    owners.next("targets")
    good = owners.bundle()
    at = data.draw(st.integers(0, len(good) - 1))
    bit = data.draw(st.integers(0, 7))
    spoiled = bytearray(good)
    spoiled[at] ^= 1 << bit
    before = trust.trust
    try:
        news = trust.update(bytes(spoiled), now=NOW)
    except RemoteProtocolError:
        assert trust.trust == before
    else:
        # A changed byte in what nobody signs (a key's order in JSON, an old root) may pass; what counts is untouched.
        assert news
        assert trust.trust is not None
        assert trust.trust.policy == owners.policy
        assert trust.trust.coordinators == {key_id(each) for each in owners.coordinators}


@given(st.binary(max_size=300))
@pytest.mark.long
def test_arbitrary_bytes_are_rejected_as_a_bundle(data: bytes) -> None:
    trust = member(Owners())
    with pytest.raises(RemoteProtocolError):
        trust.update(data, now=NOW)


def test_bundle_with_ten_root_rotations_fits_the_size_limit() -> None:
    owners = Owners()
    for generation in range(2, 12):
        owners.root_keys = keys("root", generation=generation)
        owners.root_()
    size = len(owners.bundle())
    assert size < MAX_BUNDLE_BYTES / 2, size
    assert TrustSet(owners.roots[0]).update(owners.bundle(), now=NOW)


def test_bundle_round_trips_through_the_codec() -> None:
    parts = Owners().parts()
    assert codec.decode(TrustBundle, codec.encode(parts), limit=MAX_BUNDLE_BYTES) == parts
    assert tuf.parse(tuf.Root, parts.roots[0]).signed.version == 1


def test_unknown_setting_of_an_authority_marks_the_member_as_too_old() -> None:
    text = f"[[authority]]\nname = 'a'\nkey = '{'0' * 64}'\nroles = ['device']\nlimit = 1"
    assert parse_files({"authorities.toml": text.encode()})[2] == "authorities.authority.0.limit"


def test_roots_of_a_bundle_are_listed_oldest_first() -> None:
    owners = Owners()
    owners.root_()
    assert roots_of(owners.bundle()) == tuple(owners.roots)


@pytest.mark.parametrize("name", [files.POLICY_FILE, files.AUTHORITIES_FILE])
@pytest.mark.parametrize("content", [b"=", b"\xff"])
def test_signed_file_that_is_not_toml_is_rejected(name: str, content: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="bad_metadata"):
        parse_files({name: content})


def test_timestamp_that_names_no_revocation_list_requires_none() -> None:
    owners = Owners()
    timestamp = tuf.parse(tuf.Timestamp, owners.parts().timestamp)
    del timestamp.signed.unrecognized_fields[tuf.REVOCATIONS_VERSION_FIELD]
    tuf.sign(timestamp, owners.timestamp_key)
    trust = TrustSet(owners.roots[0])
    trust.update(owners.bundle(timestamp=timestamp.to_bytes()), now=NOW)
    assert trust.trust is not None
    assert trust.trust.revocations == 0


def test_bundle_of_a_newer_version_keeps_older_metadata_out_after_a_root_update() -> None:
    owners = Owners()
    new_root = owners.root_()
    replayed = owners.bundle()
    owners.next()
    trust = TrustSet(owners.roots[0])
    trust.load(with_limit(owners.bundle(roots=(owners.roots[0],))))
    # The first attempt installs the new root, although the rest of it is rejected.
    for _ in range(2):
        with pytest.raises(RemoteProtocolError, match="bad_metadata"):
            trust.update(replayed, now=NOW)
    assert trust.root == new_root
    assert trust.trust is not None
    assert trust.trust.too_old == "TrustBundle.limit"
