"""What a member keeps over restarts, and what it does with corrupt files."""

from __future__ import annotations

import errno
import importlib
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.newer_data import with_limit
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.trust_repository import DAY, NOW, Owners, key

from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, UnreadableStateError
from fleetfed.shared.system.files import add_checksum, strip_checksum
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, OtherCards, Policy
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.trust.store import TrustStore, _read, import_tuf, peek_policy, warnings
from fleetfed.shared.trust.verifier import Trust, Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Manifest, Mode, Outcome, Plan, Release, Revocations, RoundEnd


def member(owners: Owners, name: str, role: Role = Role.DEVICE, *, bundle: bytes = b"") -> Identity:
    own = key(name)
    certificate = Certificate(
        serial=7,
        role=role,
        fleet="fleet",
        id=name,
        site="_" if role is Role.COORDINATOR else "north",
        not_before=NOW - DAY,
        not_after=NOW + 1000 * DAY,
        public_key=own.public,
    )
    return Identity(
        key=own,
        certificate=certificate,
        encoded_certificate=issue(certificate, owners.authority),
        authority_key=owners.authority.public,
        root=owners.roots[0],
        bundle=bundle,
    )


def opened(path: Path, identity: Identity) -> tuple[TrustStore, Verifier]:
    verifier = identity.verifier()
    return TrustStore(path, identity, verifier), verifier


def round_end(identity: Identity, *, number: int = 1) -> bytes:
    signer = identity.signer(sequence=lambda: 1, randomness=lambda size: b"r" * size)
    end = RoundEnd(round=number, plan=b"p" * 32, outcome=Outcome.ABORTED)
    message: SignedMessage = signer.sign(MessageKind.ROUND_END, end, now=NOW, round=number)
    return message.encode()


def test_pinned_root_without_a_bundle_trusts_no_coordinator(tmp_path: Path) -> None:
    owners = Owners()
    _, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    with pytest.raises(RemoteProtocolError) as error:
        verifier.open(
            round_end(member(owners, "coordinator", Role.COORDINATOR)), RoundEnd, kind=MessageKind.ROUND_END, now=NOW
        )
    assert error.value.reason is RejectReason.WRONG_ROLE


def test_coordinator_message_signed_by_an_unlisted_key_is_rejected(tmp_path: Path) -> None:
    owners = Owners()
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    good = round_end(member(owners, "coordinator", Role.COORDINATOR))
    assert verifier.open(good, RoundEnd, kind=MessageKind.ROUND_END, now=NOW)[0].round == 1
    # Certified by the same authority, and not named by the owners.
    other = round_end(member(owners, "coordinator-2", Role.COORDINATOR))
    with pytest.raises(RemoteProtocolError) as error:
        verifier.open(other, RoundEnd, kind=MessageKind.ROUND_END, now=NOW)
    assert error.value.reason is RejectReason.WRONG_ROLE


def test_certificate_from_an_unlisted_authority_is_rejected(tmp_path: Path) -> None:
    owners = Owners()
    identity = member(owners, "coordinator", Role.COORDINATOR)
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    owners.authority = key("authority-2")
    owners.next("targets")
    store.apply_bundle(owners.bundle(), now=NOW)
    with pytest.raises(RemoteProtocolError) as error:
        verifier.certificate(identity.encoded_certificate, now=NOW)
    assert error.value.reason is RejectReason.BAD_CERTIFICATE


def plan(**changes: Any) -> Plan:
    changes.setdefault("policy", 1)
    return changed_plan(SignedFleet().plan()[0], **changes)


def test_plan_is_rejected_after_timestamp_expiry_until_trust_is_refreshed(tmp_path: Path) -> None:
    owners = Owners()
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    verifier.check_plan(plan(), now=NOW + DAY - 1)
    with pytest.raises(RemoteProtocolError) as error:
        verifier.check_plan(plan(), now=NOW + DAY)
    assert error.value.reason is RejectReason.STALE_TRUST
    owners.now += 2 * DAY
    owners.next()
    store.apply_bundle(owners.bundle(), now=owners.now)
    verifier.check_plan(plan(), now=owners.now)


@pytest.mark.parametrize("version", [1, 4])
def test_plan_is_rejected_while_the_revocation_list_is_withheld(tmp_path: Path, version: int) -> None:
    owners = Owners(revocations=version)
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    with pytest.raises(RemoteProtocolError) as error:
        verifier.check_plan(plan(), now=NOW)
    assert error.value.reason is RejectReason.STALE_TRUST
    verifier.revoke(Revocations(version=version))
    verifier.check_plan(plan(), now=NOW)


def test_plan_violating_the_latest_policy_is_rejected(tmp_path: Path) -> None:
    owners = Owners()
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    verifier.check_plan(plan(), now=NOW)
    owners.policy = replace(UNRESTRICTED_POLICY, version=2, modes=(Mode.SECURE,))
    owners.next("targets")
    store.apply_bundle(owners.bundle(), now=NOW)
    for weak in (plan(), plan(policy=2)):
        with pytest.raises(RemoteProtocolError) as error:
            verifier.check_plan(weak, now=NOW)
        assert error.value.reason is RejectReason.BELOW_POLICY


def test_manifest_with_a_card_not_allowed_by_the_policy_is_rejected(tmp_path: Path) -> None:
    manifest: Manifest = SignedFleet().model(1)[0]
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=1, other_cards=OtherCards.NONE, cards=(b"c" * 32,)))
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    with pytest.raises(RemoteProtocolError) as error:
        verifier.check_manifest(manifest)
    assert error.value.reason is RejectReason.BELOW_POLICY
    owners.policy = replace(
        UNRESTRICTED_POLICY, version=2, other_cards=OtherCards.NONE, cards=(b"c" * 32, manifest.card.digest)
    )
    owners.next("targets")
    store.apply_bundle(owners.bundle(), now=NOW)
    verifier.check_manifest(manifest)
    other = replace(manifest.card, digest=b"o" * 32)
    release = Release(version=1, sha256=manifest.sha256, card=other, file=manifest.full, decided=1)
    with pytest.raises(RemoteProtocolError, match="does not allow the model card"):
        verifier.check_manifest(replace(manifest, releases=(release,)))


def test_accepted_bundle_persists_across_restarts(tmp_path: Path) -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=3))
    identity = member(owners, "d-1")
    store, _ = opened(tmp_path / "t", identity)
    assert store.bundle == b""
    store.apply_bundle(owners.bundle(), now=NOW)
    again, verifier = opened(tmp_path / "t", identity)
    assert again.bundle == owners.bundle()
    assert verifier.policy == owners.policy
    assert not again.apply_bundle(owners.bundle(), now=NOW)


def test_newer_root_is_persisted_when_the_rest_of_the_bundle_is_rejected(tmp_path: Path) -> None:
    owners = Owners()
    identity = member(owners, "d-1")
    store, _ = opened(tmp_path / "t", identity)
    old = owners.parts()
    with pytest.raises(RemoteProtocolError):
        store.apply_bundle(owners.bundle(timestamp=b""), now=NOW)
    assert not (tmp_path / "t").exists()
    owners.targets_keys = [key("new-1"), key("new-2")]
    owners.root_()
    with pytest.raises(RemoteProtocolError):
        store.apply_bundle(owners.bundle(targets=old.targets), now=NOW)
    again, _ = opened(tmp_path / "t", identity)
    with pytest.raises(RemoteProtocolError, match="bad_metadata"):
        again.apply_bundle(codec.encode(old), now=NOW)


def test_stored_bundle_whose_keys_a_newer_root_has_replaced_is_not_taken_for_corrupt(tmp_path: Path) -> None:
    owners = Owners()
    identity, old = member(owners, "d-1"), owners.parts()
    store, _ = opened(tmp_path / "t", identity)
    store.apply_bundle(codec.encode(old), now=NOW)
    owners.targets_keys = [key("new-1"), key("new-2")]
    owners.root_()
    with pytest.raises(RemoteProtocolError):
        store.apply_bundle(owners.bundle(targets=old.targets), now=NOW)
    assert opened(tmp_path / "t", identity)[0].apply_bundle(owners.bundle(), now=NOW)


@pytest.mark.parametrize("content", [b"", b"rubbish", b"\x83"])
def test_corrupt_state_file_is_kept_and_only_its_deletion_brings_back_the_identity_bundle(
    tmp_path: Path, content: bytes
) -> None:
    owners = Owners(policy=replace(UNRESTRICTED_POLICY, version=3))
    (tmp_path / "t").write_bytes(content)
    identity = member(owners, "d-1", bundle=owners.bundle(snapshot=b"", timestamp=b""))
    with pytest.raises(UnreadableStateError, match=r"is corrupt .* Delete it"):
        opened(tmp_path / "t", identity)
    assert (tmp_path / "t").read_bytes() == content
    (tmp_path / "t").unlink()
    store, verifier = opened(tmp_path / "t", identity)
    assert verifier.policy.version == 3
    assert store.apply_bundle(owners.bundle(), now=NOW)


def test_stored_bundle_with_an_unknown_field_is_too_old_and_keeps_older_metadata_out(tmp_path: Path) -> None:
    owners, path = Owners(), tmp_path / "t"
    identity, old = member(owners, "d-1"), owners.bundle()
    owners.next()
    opened(path, identity)[0].apply_bundle(owners.bundle(), now=NOW)
    saved = _read(path)
    assert saved is not None
    path.write_bytes(add_checksum(codec.encode(replace(saved, bundle=with_limit(saved.bundle)))))
    store, verifier = opened(path, identity)
    with pytest.raises(RemoteProtocolError, match="bad_metadata"):
        store.apply_bundle(old, now=NOW)
    assert (verifier.too_old, store.last_bundle) == ("TrustBundle.limit", with_limit(saved.bundle))
    owners.next()
    assert store.apply_bundle(owners.bundle(), now=NOW)
    assert not verifier.too_old


def test_state_file_with_an_unknown_field_is_an_error_and_stays(tmp_path: Path) -> None:
    owners, path = Owners(), tmp_path / "t"
    opened(path, member(owners, "d-1"))[0].apply_bundle(owners.bundle(), now=NOW)
    path.write_bytes(newer := add_checksum(with_limit(strip_checksum(path.read_bytes()) or b"")))
    with pytest.raises(UnreadableStateError, match=r"too old to understand TrustCheckpoint\.limit"):
        opened(path, member(owners, "d-1"))
    assert path.read_bytes() == newer


def test_corrupt_state_file_is_restored_from_its_copy_with_the_latest_keys(tmp_path: Path) -> None:
    owners, path = Owners(), tmp_path / "t"
    identity, old = member(owners, "d-1"), owners.bundle()
    store, _ = opened(path, identity)
    store.apply_bundle(old, now=NOW)
    owners.timestamp_key = key("replacement")
    owners.root_()
    store.apply_bundle(owners.bundle(), now=NOW)
    intact = path.read_bytes()
    path.write_bytes(b"rubbish")
    store, _ = opened(path, identity)
    assert path.read_bytes() == intact
    with pytest.raises(RemoteProtocolError):
        store.apply_bundle(old, now=NOW)


def test_corrupt_copy_of_an_intact_state_file_is_ignored(tmp_path: Path) -> None:
    owners = Owners()
    identity = member(owners, "d-1")
    opened(tmp_path / "t", identity)[0].apply_bundle(owners.bundle(), now=NOW)
    (tmp_path / "t.copy").write_bytes(b"rubbish")
    assert opened(tmp_path / "t", identity)[0].bundle == owners.bundle()


def test_error_for_a_corrupt_state_file_names_the_file_and_the_cause(tmp_path: Path) -> None:
    (tmp_path / "t").write_bytes(b"rubbish")
    with pytest.raises(UnreadableStateError, match="malformed: its checksum does not match") as caught:
        opened(tmp_path / "t", member(Owners(), "d-1"))
    assert caught.value.paths == (tmp_path / "t",)


def test_stored_bundle_of_another_format_is_dropped_but_its_root_stays(tmp_path: Path) -> None:
    owners, path = Owners(), tmp_path / "t"
    identity, old = member(owners, "d-1"), owners.bundle()
    owners.timestamp_key = key("replacement")
    owners.root_()
    opened(path, identity)[0].apply_bundle(owners.bundle(), now=NOW)
    saved = _read(path)
    assert saved is not None
    for each in (path, path.with_name("t.copy")):
        each.write_bytes(add_checksum(codec.encode(replace(saved, bundle=owners.bundle(format=1)))))
    store, _ = opened(path, identity)
    assert store.last_bundle == store.bundle_at_start == b""
    with pytest.raises(RemoteProtocolError, match="bad_metadata"):
        store.apply_bundle(old, now=NOW)
    assert store.apply_bundle(owners.bundle(), now=NOW)


@pytest.mark.long
def test_state_file_with_any_flipped_bit_is_restored_from_its_copy(tmp_path: Path) -> None:
    owners, path = Owners(), tmp_path / "t"
    identity = member(owners, "d-1")
    opened(path, identity)[0].apply_bundle(owners.bundle(), now=NOW)
    intact = path.read_bytes()
    for position in range(0, len(intact), 251):
        damaged = bytearray(intact)
        damaged[position] ^= 1
        path.write_bytes(damaged)
        assert opened(path, identity)[0].bundle == owners.bundle()
        assert path.read_bytes() == intact


def test_identity_from_another_fleet_invalidates_the_stored_trust(tmp_path: Path) -> None:
    owners = Owners()
    store, _ = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    others = Owners(root_keys=[key("o-1"), key("o-2")], policy=replace(UNRESTRICTED_POLICY, version=9))
    anew, _ = opened(tmp_path / "t", member(others, "d-1"))
    assert anew.trust is None
    assert anew.apply_bundle(others.bundle(), now=NOW)


def test_reissued_identity_updates_the_root_and_keeps_stored_metadata(tmp_path: Path) -> None:
    owners = Owners(revocations=5)
    store, _ = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    owners.root_()
    owners.next()
    newer = owners.bundle(snapshot=b"", timestamp=b"")
    anew, _ = opened(tmp_path / "t", replace(member(owners, "d-1", bundle=newer), root=owners.roots[-1]))
    assert anew.trust is not None
    assert anew.trust.revocations == 5
    assert anew.trust.versions["root"] == 2
    assert anew.trust.expires == NOW + DAY
    # And one from a backup changes nothing.
    again, _ = opened(tmp_path / "t", member(owners, "d-1"))
    assert again.trust == store.trust


def test_corrupt_pinned_root_error_suggests_reissuing_the_identity(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="fleetfed join"):
        opened(tmp_path / "t", replace(member(Owners(), "d-1"), root=b"{}"))


def test_expiring_and_expired_metadata_produce_warnings(tmp_path: Path) -> None:
    owners = Owners()
    store, _ = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    trust = store.trust
    assert trust is not None
    assert warnings(trust, NOW) == []
    (timestamp,) = warnings(trust, NOW + DAY)
    assert "timestamp expired" in timestamp
    assert any("targets expires" in each for each in warnings(trust, NOW + 80 * DAY))
    assert any("root expires" in each for each in warnings(trust, NOW + 340 * DAY))
    assert store.status(NOW + DAY)["stale"]
    assert not store.status(NOW)["stale"]


def test_trust_status_and_expiry_use_the_system_clock(tmp_path: Path) -> None:
    owners = Owners()
    store, verifier = opened(tmp_path / "t", member(owners, "d-1"))
    verifier.expiry_lead = lambda: DAY
    with pytest.raises(RemoteProtocolError, match="stale_trust"):
        store.apply_bundle(owners.bundle(), now=NOW)
    assert store.apply_bundle(owners.bundle(), now=NOW - 1)
    with pytest.raises(RemoteProtocolError, match="stale_trust"):
        verifier.check_plan(plan(), now=NOW)
    assert (store.issued, store.coordinators) == (NOW, frozenset({key("coordinator").id}))
    assert store.status(NOW - 1) == {
        "versions": {"root": 1, "targets": 1, "snapshot": 1, "timestamp": 1},
        "expiries": {role: NOW + days * DAY for role, days in owners.days.items()},
        "policy": 1,
        "expires": NOW + DAY,
        "stale": False,
        "warnings": [],
    }
    assert len(store.status(NOW)["warnings"]) == 1


@pytest.mark.parametrize(
    ("role", "left", "text"),
    [
        ("root", 60 * DAY, "root expires in 60.0 days; run `fleetfed keys renew-metadata`"),
        ("targets", 1, "targets expires in 0.0 days"),
        ("targets", 0, "targets expired 0.0 days ago"),
        (
            "timestamp",
            -2 * DAY,
            "timestamp expired 2.0 days ago, so all rounds are rejected; check that the coordinator",
        ),
    ],
)
def test_expiry_warning_includes_remaining_time_and_remedy(role: str, left: int, text: str) -> None:
    (warning,) = warnings(Trust(expires=1, expiries={role: NOW + left}), NOW)
    assert warning.startswith(text)


def test_store_with_a_corrupt_bundle_trusts_no_coordinator_and_has_the_default_policy(tmp_path: Path) -> None:
    owners = Owners()
    store, verifier = opened(tmp_path / "t", member(owners, "d-1", bundle=b"corrupt"))
    assert (store.bundle, store.last_bundle, store.issued, store.status(NOW)["stale"]) == (b"", b"", 0, True)
    assert store.coordinators == frozenset()
    assert verifier.policy == Policy()
    assert not verifier.is_coordinator(key("coordinator").id)
    assert store.apply_bundle(owners.bundle(), now=NOW)


def test_store_without_a_root_does_not_open(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"root\.json is invalid"):
        opened(tmp_path / "t", replace(member(Owners(), "d-1"), root=b""))


def test_verifier_without_a_store_rejects_a_plan_that_the_policy_allows() -> None:
    fleet = SignedFleet()
    secure, _ = fleet.plan(secure=fleet.secure(minimum_cohort=5))
    fleet.verifier().check_plan(secure, now=NOW)
    with pytest.raises(RemoteProtocolError, match="stale_trust: no current trust metadata"):
        fleet.identity("d-1").verifier().check_plan(secure, now=NOW)


def test_bundle_without_timestamp_is_stored_but_not_forwarded(tmp_path: Path) -> None:
    owners = Owners()
    bundle = owners.bundle(snapshot=b"", timestamp=b"")
    store, _ = opened(tmp_path / "t", member(owners, "d-1", bundle=bundle))
    assert (store.bundle, store.last_bundle) == (b"", bundle)
    (warning,) = store.status(NOW)["warnings"]
    assert warning.startswith("the trust metadata may be stale")


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
def test_an_identity_with_another_root_of_the_chain_keeps_the_state(tmp_path: Path, first: int, second: int) -> None:
    owners = Owners()
    identities = [invited(owners)]
    owners.root_()
    identities.append(invited(owners))
    store, _ = opened(tmp_path / "t", identities[first])
    store.apply_bundle(owners.bundle(), now=NOW)
    again, _ = opened(tmp_path / "t", identities[second])
    assert again.trust == store.trust


def test_tuf_is_imported_while_optional_libraries_are_hidden(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    optional = ("cryptography", "asn1crypto", "pkcs11")
    for name in optional:
        monkeypatch.delitem(sys.modules, name, raising=False)
    seen = {}
    monkeypatch.setattr(
        importlib, "import_module", lambda name: seen.update({name: [sys.modules[each] for each in optional]})
    )
    monkeypatch.setitem(sys.modules, "cryptography", sys)
    import_tuf()
    assert not seen
    del sys.modules["cryptography"]
    opened(tmp_path / "t", member(Owners(), "d-1"))
    assert seen == {"securesystemslib.signer": [None, None, None]}
    assert "cryptography" not in sys.modules


@pytest.mark.long
def test_tuf_is_imported_lazily_without_heavy_dependencies() -> None:
    program = """
import sys
from fleetfed.shared.trust.store import import_tuf
from fleetfed.shared.trust import store
assert not [name for name in sys.modules if name.split(".")[0] in ("tuf", "securesystemslib")]
import_tuf()
from fleetfed.shared.trust import metadata, tuf
heavy = {"cryptography", "urllib3", "requests", "asn1crypto"} & {name.split(".")[0] for name in sys.modules}
assert not heavy, heavy
import securesystemslib.signer as signer
assert signer.KEY_FOR_TYPE_AND_SCHEME["ed25519", "ed25519"] is tuf.Ed25519Key
import cryptography
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_stored_bundle_that_is_valid_under_a_newer_root_outlasts_a_rejected_one(tmp_path: Path) -> None:
    owners = Owners()
    old = owners.bundle()
    store, _ = opened(tmp_path / "t", member(owners, "d-1"))
    store.apply_bundle(old, now=NOW)
    owners.root_()
    with pytest.raises(RemoteProtocolError):
        store.apply_bundle(owners.bundle(timestamp=b""), now=NOW)
    again, _ = opened(tmp_path / "t", member(owners, "d-1"))
    assert again.last_bundle == old


def test_copy_is_written_for_new_targets_but_not_for_a_new_timestamp(tmp_path: Path) -> None:
    owners = Owners()
    path, copy = tmp_path / "t", tmp_path / "t.copy"
    store, _ = opened(path, member(owners, "d-1"))
    store.apply_bundle(owners.bundle(), now=NOW)
    first = path.read_bytes()
    owners.next()
    store.apply_bundle(owners.bundle(), now=NOW)
    assert copy.read_bytes() == first
    owners.next("targets")
    store.apply_bundle(owners.bundle(), now=NOW)
    assert copy.read_bytes() == path.read_bytes() != first


def test_state_file_without_read_permission_is_not_replaced_by_its_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owners = Owners()
    path = tmp_path / "t"
    opened(path, member(owners, "d-1"))[0].apply_bundle(owners.bundle(), now=NOW)
    read = Path.read_bytes

    def read_bytes(file: Path) -> bytes:
        if file == path:
            raise PermissionError(errno.EACCES, "Permission denied")
        return read(file)

    # The tests may run as root, who can read everything.
    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    with pytest.raises(UnreadableStateError, match=r"the trust metadata in .*: Permission denied") as caught:
        opened(path, member(owners, "d-1"))
    assert caught.value.paths == (path,)


def test_copy_with_only_a_root_is_replaced_by_the_first_bundle(tmp_path: Path) -> None:
    owners = Owners()
    store, _ = opened(tmp_path / "t", member(owners, "d-1"))
    owners.root_()
    with pytest.raises(RemoteProtocolError):
        store.apply_bundle(owners.bundle(timestamp=b""), now=NOW)
    store.apply_bundle(owners.bundle(), now=NOW)
    assert (tmp_path / "t.copy").read_bytes() == (tmp_path / "t").read_bytes()


def at_version(owners: Owners, version: int) -> Owners:
    """Let the online keys name this version of the targets and the policy as current."""
    owners.versions["targets"] = version
    owners.policy = replace(UNRESTRICTED_POLICY, version=min(version, 100))
    owners.next()
    return owners


def invited(owners: Owners) -> Identity:
    return replace(member(owners, "d-1", bundle=owners.bundle(snapshot=b"", timestamp=b"")), root=owners.roots[-1])


def assert_first_policy_stays_out(path: Path, identity: Identity, owners: Owners) -> None:
    for _restart in range(2):
        store, verifier = opened(path, identity)
        with pytest.raises(RemoteProtocolError, match="is older than the active version"):
            store.apply_bundle(at_version(owners, 1).bundle(), now=NOW)
        assert verifier.policy.version != 1


def test_new_member_rejects_a_policy_that_is_older_than_its_invitation(tmp_path: Path) -> None:
    owners = at_version(Owners(), 2)
    assert_first_policy_stays_out(tmp_path / "t", invited(owners), owners)


def test_member_that_joins_again_leaves_its_stored_policy_for_the_invitations(tmp_path: Path) -> None:
    owners = Owners()
    opened(tmp_path / "t", invited(owners))[0].apply_bundle(owners.bundle(), now=NOW)
    assert_first_policy_stays_out(tmp_path / "t", invited(at_version(owners, 2)), owners)


@pytest.mark.parametrize("role", ["timestamp", "snapshot"])
def test_rotation_of_an_online_key_lets_no_old_policy_in(tmp_path: Path, role: str) -> None:
    owners = Owners()
    identity = invited(owners)
    opened(tmp_path / "t", identity)[0].apply_bundle(at_version(owners, 2).bundle(), now=NOW)
    setattr(owners, f"{role}_key", key("replacement"))
    owners.root_()
    assert_first_policy_stays_out(tmp_path / "t", identity, owners)


def test_rotation_of_one_targets_key_lets_in_no_old_policy_with_more_signatures(tmp_path: Path) -> None:
    owners = Owners()
    identity = invited(owners)
    barely_signed = at_version(owners, 2).bundle(signers={"targets": owners.targets_keys[:2]})
    opened(tmp_path / "t", identity)[0].apply_bundle(barely_signed, now=NOW)
    owners.targets_keys[0] = key("replacement")
    owners.root_()
    assert_first_policy_stays_out(tmp_path / "t", identity, owners)


def test_replacing_stolen_targets_keys_one_by_one_resets_their_inflated_version(tmp_path: Path) -> None:
    owners = Owners()
    identity = invited(owners)
    store, _ = opened(tmp_path / "t", identity)
    store.apply_bundle(at_version(owners, 2**62).bundle(signers={"targets": owners.targets_keys[:2]}), now=NOW)
    for index in range(2):
        owners.targets_keys[index] = key(f"replacement-{index}")
        owners.root_()
    assert store.apply_bundle(at_version(owners, 2).bundle(), now=NOW)
    assert opened(tmp_path / "t", identity)[1].policy.version == 2


def test_respelled_roots_do_not_void_the_state_when_the_identity_is_replaced(tmp_path: Path) -> None:
    owners = Owners()
    store, _ = opened(tmp_path / "t", invited(owners))
    owners.root_()
    later_identity = invited(owners)
    respelled = tuple(json.dumps(json.loads(root), indent=3).encode() for root in owners.roots)
    store.apply_bundle(at_version(owners, 2).bundle(roots=respelled), now=NOW)
    assert_first_policy_stays_out(tmp_path / "t", later_identity, owners)


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "from a backup"])
def test_copy_keeps_an_old_policy_out_if_the_state_file_is_behind(tmp_path: Path, is_lost: bool) -> None:
    owners, path = Owners(), tmp_path / "t"
    identity = invited(owners)
    store, _ = opened(path, identity)
    store.apply_bundle(owners.bundle(), now=NOW)
    backup = path.read_bytes()
    store.apply_bundle(at_version(owners, 2).bundle(), now=NOW)
    path.write_bytes(backup)
    if is_lost:
        path.unlink()
    assert_first_policy_stays_out(path, identity, owners)


def test_rotation_of_the_only_signer_lets_in_no_old_policy_that_a_remaining_key_signed(tmp_path: Path) -> None:
    owners = Owners(threshold=1)
    identity = invited(owners)
    barely_signed = at_version(owners, 2).bundle(signers={"targets": owners.targets_keys[:1]})
    opened(tmp_path / "t", identity)[0].apply_bundle(barely_signed, now=NOW)
    owners.targets_keys[0] = key("replacement")
    owners.root_()
    assert_first_policy_stays_out(tmp_path / "t", identity, owners)


def test_policy_of_an_invitation_outlasts_an_older_identity_even_if_no_bundle_arrived(tmp_path: Path) -> None:
    owners = Owners()
    older_identity = invited(owners)
    opened(tmp_path / "t", invited(at_version(owners, 2)))
    assert_first_policy_stays_out(tmp_path / "t", older_identity, owners)


def test_corrupt_bundle_of_an_identity_with_a_newer_root_does_not_void_the_state(tmp_path: Path) -> None:
    owners = Owners()
    opened(tmp_path / "t", invited(owners))
    before = (tmp_path / "t").read_bytes()
    owners.root_()
    with pytest.raises(ConfigError, match=r"bundle\.bin is invalid"):
        opened(tmp_path / "t", replace(invited(owners), bundle=b"corrupt"))
    assert (tmp_path / "t").read_bytes() == before


def test_bundle_at_start_is_the_stored_one_even_if_the_identity_has_a_newer_one(tmp_path: Path) -> None:
    owners = Owners()
    stored = owners.bundle()
    opened(tmp_path / "t", invited(owners))[0].apply_bundle(stored, now=NOW)
    newer_identity = invited(at_version(owners, 2))
    store, _ = opened(tmp_path / "t", newer_identity)
    assert (store.bundle_at_start, store.last_bundle) == (stored, newer_identity.bundle)


@pytest.mark.parametrize(("in_state", "in_identity"), [(2, 3), (3, 2)])
def test_peek_returns_the_newer_policy_of_the_state_file_and_the_identity(
    tmp_path: Path, in_state: int, in_identity: int
) -> None:
    owners = Owners()
    opened(tmp_path / "t", invited(at_version(owners, in_state)))
    invited(at_version(owners, in_identity)).save(tmp_path / "identity")
    assert peek_policy(tmp_path / "t", tmp_path / "identity") == replace(UNRESTRICTED_POLICY, version=3)


def test_peek_skips_a_corrupt_state_file_and_does_not_repair_it(tmp_path: Path) -> None:
    owners = Owners()
    identity = invited(owners)
    identity.save(tmp_path / "identity")
    opened(tmp_path / "t", identity)
    (tmp_path / "t").write_bytes(b"rubbish")
    assert peek_policy(tmp_path / "t", tmp_path / "identity") == owners.policy
    assert (tmp_path / "t").read_bytes() == b"rubbish"


def test_peek_finds_no_policy_if_the_identity_is_missing_or_the_owners_did_not_sign_it(tmp_path: Path) -> None:
    assert peek_policy(tmp_path / "t", tmp_path / "identity") is None
    owners = Owners()
    forged = owners.bundle(signers={"targets": [owners.timestamp_key]})
    member(owners, "d-1", bundle=forged).save(tmp_path / "identity")
    assert peek_policy(tmp_path / "t", tmp_path / "identity") is None
