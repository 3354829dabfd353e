"""Covers that no member goes back to an older policy or revocation list, in any order of events.

The key directory, the coordinator's shared state and the devices' trust code are real. The attacker controls the
network, and has the current online keys and every file that the owners have ever signed. The attacker also has the
coordinator's key, but nothing that it signs may outlast that key's replacement.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.device_driver import answer
from fleetfed_testing.device_site import digest
from fleetfed_testing.key_directory import NOW, device
from fleetfed_testing.small_models import manifest_of
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from fleetfed.cloud_coordinator.authority.keys import authoring
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.owners import TUF_ROLES
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import (
    make_trust,
    owners_of,
    provision_identities,
    update_trust,
)
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.cloud_coordinator.coordinator.shared_state import SharedState
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.device.config import ReleaseConfig
from fleetfed.device.incoming.sync import ManifestArrived, ModelSync
from fleetfed.device.incoming.trust import DeviceTrust, TrustChange
from fleetfed.device.serving.release import Releases
from fleetfed.device.serving.updater import ApplicationUpdater
from fleetfed.device.storage.store import DeviceStore
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.step import MAX_COUNTED_VERSION_STEPS
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.system.state_directory import check_format
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.revocations import short_list
from fleetfed.shared.wire.topics import Broadcast, SiteTopics
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, TrustBundle

BOARDS = st.sampled_from(["a", "b"])
INDEX = st.integers(0, 20)
SITE = SiteTopics("fleet", "north")
MAXIMUM = 2**63 - 1
GOOD_FILE, CARD = build_from_tensors({"w": np.zeros(4)}, name="m")
STOLEN_FILE, _ = build_from_tensors({"w": np.full(4, 10.0)}, name="m")
"""The policy allows this change of weights over many versions, but not in one."""


@dataclass
class Highest:
    """The highest versions that a member has held, or was invited with."""

    policy: int = 0
    revocations: int = 0

    def check(self, verifier: Verifier) -> None:
        # Version 0 means that the member has no valid metadata, and rejects every plan.
        if verifier.policy.version:
            assert verifier.policy.version >= self.policy, "an old policy has returned"
            self.policy = verifier.policy.version
        assert verifier.list_version >= self.revocations, "an old revocation list has returned"
        self.revocations = verifier.list_version


class Board:
    """A device with its state directory."""

    def __init__(self, fleet: TrustHistory, name: str, identity: Identity) -> None:
        self.identity = identity
        self.is_asleep = False
        self.store = DeviceStore(fleet.directory / name)
        self._clock = lambda: fleet.now
        self.trust = DeviceTrust(identity, self.store, own_policy=None, clock=self._clock, steady=self._clock)
        self.trust.load_revocations()
        unused: Any = None
        worker: Any = self
        self.sync = ModelSync(
            self.store,
            unused,
            max_model_bytes=1 << 20,
            policy=lambda: self.trust.verifier.policy,
            on_rejection=lambda *_: None,
            on_progress=lambda _: None,
        )
        self.releases = Releases(ReleaseConfig(), self.store.directory / "release", unused, lambda _: None)
        self.updater = ApplicationUpdater(self.store, self.sync, self.releases, worker, device=name, site="", labels={})

    def when_idle(self, work: Any) -> None:
        work(lambda: False)

    def receive(self, what: Broadcast, payload: bytes) -> None:
        with suppress(RemoteProtocolError):
            message = self.trust.receiver.receive(SITE.broadcast(what), payload, now=self._clock())
            if isinstance(message, ManifestArrived):
                self.sync.on_manifest(message, self._clock())
        if TrustChange.COORDINATOR_REMOVED in self.trust.take_changes():
            self.sync.forget()
        self.updater.update(self._clock(), reuse=True)

    def follow(self, coordinator: Identity, file: bytes, *, version: int, time: int, rollback: int = 0) -> None:
        """Receive a manifest that releases a file. ``time`` is used for each of its times, and as its sequence."""
        manifest, blobs = manifest_of(file, CARD, version=version, sha256=digest(file))
        release = replace(manifest.releases[0], decided=time, rollback=rollback)
        manifest = replace(manifest, releases=(release,), created=time)
        signer = coordinator.signer(sequence=lambda: time, randomness=os.urandom)
        self.store.downloads.put(*(blob.data for blob in blobs))
        self.receive(Broadcast.MODEL, signer.sign(MessageKind.MANIFEST, manifest, now=time).encode())

    def decline(self, coordinator: Identity, round_: int) -> None:
        key = coordinator.certificate.key_id
        declined = replace(answer(), round=round_, plan=digest(key + str(round_).encode()), size=2, signer=key)
        self.store.store_answer(declined, b"h", b"b")

    def serves(self, file: bytes) -> bool:
        current = self.releases.directory.current()
        return current is not None and current.model.read_bytes() == file


class TrustHistory(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp())
        self.now = NOW
        self.keyring = Keyring.create(self.directory / "keys", "fleet", now=NOW)
        self.keyring.issue([NewMember(id="coordinator", role=MemberRole.COORDINATOR)], now=NOW)
        self.owners = make_trust(self.keyring, now=NOW)
        self.old_bundles = [self.owners.bundle()]
        self.old_lists: list[bytes] = []
        self.forged_version = 2**40
        self.version = 1
        self.boards: dict[str, Board] = {}
        self.highest = {"coordinator": Highest()}
        self.config = CoordinatorConfig(
            identity=self.keyring.identity_directory("coordinator"),
            state=self.directory / "coordinator",
            broker=Endpoint(host="localhost", tls=False),
        )
        self.config.state.mkdir()
        check_format(self.config.state, replaceable=None)
        self._start_coordinator()
        self.back_up()

    def teardown(self) -> None:
        # Hypothesis disables some rules in each history, but none should end without an attack.
        try:
            self.sign_one_old_file_as_current(0)
        finally:
            self.database.close()
            for board in self.boards.values():
                board.store.close()
            shutil.rmtree(self.directory)

    @initialize()
    def join_first_members(self) -> None:
        self.join("a", keeps_state=False)
        self.first_identity = self.boards["a"].identity
        # Every history starts with something to go back to, and with a member that has never held it.
        self.tighten(publishes=True)
        self.join("b", keeps_state=False)

    @invariant()
    def no_member_goes_back(self) -> None:
        self.highest["coordinator"].check(self.coordinator.verifier)
        for name, board in self.boards.items():
            self.highest[name].check(board.trust.verifier)

    # --- The owners ---------------------------------------------------------------------------------------------------

    @rule(publishes=st.booleans())
    def tighten(self, publishes: bool) -> None:
        policy = self.owners.policy
        self.owners.stage_targets(now=self.now, policy=replace(policy, minimum_cohort=policy.minimum_cohort + 1))
        self._sign()
        if publishes:
            self.publish()

    @rule(publishes=st.booleans())
    def revoke(self, publishes: bool) -> None:
        name = f"operator-{len(self.old_lists)}"
        self.keyring.issue([NewMember(id=name, role=MemberRole.OPERATOR)], now=self.now)
        self.keyring.revoke([name], now=self.now)
        self.old_lists.append(self.keyring.revocations() or b"")
        if publishes:
            self.publish()

    @rule(role=st.sampled_from(TUF_ROLES), only=st.none() | INDEX)
    def rotate(self, role: str, only: int | None) -> None:
        names = sorted(key.name for key in tuf.keys_of(self.owners.root.signed, role).values())
        if only is not None:
            names = [names[only % len(names)]]
        self.owners.stage_root(now=self.now, rotate=role, remove=names)
        if role == "targets":
            self.owners.stage_renewal(role, now=self.now)
        self._sign()
        for path in self.owners.online_keys:
            shutil.copy(path, self.config.identity / "trust")

    @rule()
    def publish(self) -> None:
        for message in self.old_lists[-1:]:
            self.coordinator.revoke(message, self.coordinator.verifier.open_revocations(message, now=self.now))
        for role, metadata in (("root", self.owners.root), ("targets", self.owners.targets)):
            if tuf.to_unix_ms(metadata.signed.expires) <= self.now:
                self.owners.stage_renewal(role, now=self.now)
                self._sign()
        self.coordinator.trust.offer(self.owners.bundle())

    @rule()
    def recover_from_stolen_online_keys(self) -> None:
        self.rotate("timestamp", None)
        self.rotate("snapshot", None)
        for board in self.boards.values():
            board.is_asleep = False
        self.publish()
        for board in self.boards.values():
            assert not board.trust.status()["stale"]
            assert board.trust.verifier.policy == self.owners.policy
            assert board.trust.verifier.list_version == len(self.old_lists)

    # Each theft adds several roots, and the trust metadata has room for only about fifty.
    @precondition(lambda history: len(history.owners.roots) < 20)
    @rule(at_maximum=st.booleans(), ahead=st.integers(0, 1), restarts=st.booleans())
    def steal_and_replace_coordinator(self, at_maximum: bool, ahead: int, restarts: bool) -> None:
        """The thief signs the highest version, or one that the successor reaches. Sleeping devices miss the change."""
        sleepers = [name for name, board in self.boards.items() if board.is_asleep]
        self.recover_from_stolen_online_keys()
        thief = Identity.load(self.config.identity)
        self.version += MAX_COUNTED_VERSION_STEPS
        stolen_version = MAXIMUM if at_maximum else self.version
        for board in self.boards.values():
            board.follow(thief, STOLEN_FILE, version=stolen_version, time=MAXIMUM, rollback=MAXIMUM)
            board.decline(thief, MAXIMUM)
            assert board.serves(STOLEN_FILE)
        for name in sleepers:
            self.boards[name].is_asleep = True

        successor = self._replace_coordinator()
        self.version += ahead
        for name in sleepers:
            self.restart(name)
        self.recover_from_stolen_online_keys()
        for name in self.boards if restarts else ():
            self.restart(name)
        for board in self.boards.values():
            assert board.store.received_release == 0
            board.follow(successor, GOOD_FILE, version=self.version, time=self.now)
            board.follow(thief, STOLEN_FILE, version=MAXIMUM, time=MAXIMUM)
            board.decline(successor, 1)
            assert board.serves(GOOD_FILE)
            assert [model.sha256 for model in board.store.models] == [digest(GOOD_FILE)]
            assert board.store.received_release == self.version

    def _replace_coordinator(self) -> Identity:
        self.keyring.revoke(["coordinator"], now=self.now)
        self.old_lists.append(self.keyring.revocations() or b"")
        shutil.rmtree(self.config.identity)
        members = self.keyring.issue([NewMember(id="coordinator", role=MemberRole.COORDINATOR)], now=self.now)
        assert not update_trust(self.keyring, members, now=self.now)
        self.owners = owners_of(self.keyring)
        self.old_bundles.append(self.owners.bundle())
        self.restart_coordinator()
        return Identity.load(self.config.identity)

    def _sign(self) -> None:
        assert not self.owners.sign()
        self.old_bundles.append(self.owners.bundle())

    # --- The members --------------------------------------------------------------------------------------------------

    @rule(name=BOARDS, keeps_state=st.booleans())
    def join(self, name: str, keeps_state: bool) -> None:
        (member,) = self.keyring.issue([device(f"d-{len(self.keyring.members)}")], now=self.now)
        provision_identities(self.keyring, self.owners, [member])
        if name in self.boards:
            self.boards[name].store.close()
            if not keeps_state:
                shutil.rmtree(self.directory / name)
        self.boards[name] = Board(self, name, Identity.load(self.keyring.identity_directory(member.id)))
        self.highest[name] = Highest(self.owners.policy.version, len(self.old_lists))

    @rule(name=BOARDS)
    def join_with_the_first_invitation(self, name: str) -> None:
        self.boards[name].identity = self.first_identity
        self.restart(name)

    @rule(name=BOARDS)
    def restart(self, name: str) -> None:
        self.boards[name].store.close()
        self.boards[name] = Board(self, name, self.boards[name].identity)

    @rule(name=BOARDS)
    def sleep_or_wake(self, name: str) -> None:
        self.boards[name].is_asleep = not self.boards[name].is_asleep
        self.coordinator.publish()

    @rule(days=st.sampled_from([2, 8, 430]))
    def expire(self, days: int) -> None:
        self.now += days * DAY_MS
        self.coordinator.trust.timer()

    # --- The coordinator ----------------------------------------------------------------------------------------------

    @rule()
    def back_up(self) -> None:
        (self.directory / "backup.tar").unlink(missing_ok=True)
        write_backup(self.config, self.directory / "backup.tar", now=self.now)
        self.in_backup = replace(self.highest["coordinator"])

    @rule(on_new_disk=st.booleans())
    def restore_coordinator(self, on_new_disk: bool) -> None:
        self.database.close()
        self.now += 60_000
        if on_new_disk:
            shutil.rmtree(self.config.state)
            self.highest["coordinator"] = replace(self.in_backup)
        restore_backup(self.config, self.directory / "backup.tar", now=self.now)
        self._start_coordinator()

    @rule()
    def restart_coordinator(self) -> None:
        self.database.close()
        self._start_coordinator()

    def _start_coordinator(self) -> None:
        self.database = CoordinatorStore(self.config.database_url, BlobStore(self.config.state / "blobs"))
        identity = Identity.load(self.config.identity)
        self.coordinator = SharedState(
            self.config, identity=identity, store=self.database, clock=lambda: self.now, send=self._deliver
        )
        self.coordinator.start()
        self.coordinator.publish()

    def _deliver(self, packet: Outgoing) -> None:
        assert isinstance(packet.payload, bytes)
        for board in self.boards.values():
            if board.is_asleep:
                continue
            if packet.topic.endswith(Broadcast.TRUST):
                board.receive(Broadcast.TRUST, packet.payload)
            else:
                board.receive(Broadcast.REVOKED_SHORT, short_list(packet.payload))

    # --- The attacker -------------------------------------------------------------------------------------------------

    @rule(drops_signature=st.none() | INDEX, roots=st.just(-1) | INDEX)
    def sign_old_files_as_current(self, drops_signature: int | None, roots: int) -> None:
        """Offer the owners' files to everybody, newest first, with any prefix of the chain of roots."""
        chain = self.owners.roots[: roots % len(self.owners.roots) + 1]
        for old in reversed(self.old_bundles):
            parts = codec.decode(TrustBundle, old, limit=MAX_BUNDLE_BYTES)
            targets = tuf.parse(tuf.Targets, parts.targets)
            if drops_signature is not None:
                del targets.signatures[sorted(targets.signatures, key=self._name_of)[drops_signature % 3]]
            self._offer_forged(replace(parts, roots=chain, targets=targets.to_bytes()))

    @rule(index=INDEX)
    def sign_one_old_file_as_current(self, index: int) -> None:
        parts = codec.decode(TrustBundle, self.old_bundles[index % len(self.old_bundles)], limit=MAX_BUNDLE_BYTES)
        self._offer_forged(replace(parts, roots=self.owners.roots))

    @rule(index=INDEX)
    def replay_old_list(self, index: int) -> None:
        for board in self.boards.values() if self.old_lists else ():
            board.receive(Broadcast.REVOKED_SHORT, short_list(self.old_lists[index % len(self.old_lists)]))

    def _name_of(self, key_id: str) -> str:
        """Return an offline key's name. Unlike its ID, that is the same in every run."""
        return next(path.stem for path in self.owners.offline_keys if SigningKey.load(path).id.hex() == key_id)

    def _offer_forged(self, parts: TrustBundle) -> None:
        stolen = [SigningKey.load(path) for path in self.owners.online_keys]
        self.forged_version += 1
        snapshot = authoring.snapshot(
            self.forged_version, self.now + DAY_MS, {tuf.TARGETS_METADATA_FILE: parts.targets}
        )
        tuf.sign(snapshot, *stolen)
        timestamp = authoring.timestamp(
            self.forged_version, self.now + DAY_MS, snapshot.to_bytes(), issued=self.now, revocations=0
        )
        tuf.sign(timestamp, *stolen)
        forged = codec.encode(replace(parts, snapshot=snapshot.to_bytes(), timestamp=timestamp.to_bytes()))
        for board in self.boards.values():
            board.receive(Broadcast.TRUST, forged)
        with suppress(RemoteProtocolError):
            self.coordinator.trust.catch_up(forged)
        self.no_member_goes_back()


@pytest.mark.long_cases
@pytest.mark.parametrize(("at_maximum", "ahead"), [(True, 0), (False, 0), (False, 1)])
def test_every_device_serves_the_successors_release_whatever_a_thief_signed(at_maximum: bool, ahead: int) -> None:
    history = TrustHistory()
    history.join_first_members()
    history.sleep_or_wake("b")
    history.steal_and_replace_coordinator(at_maximum, ahead, restarts=False)
    history.teardown()


@pytest.mark.parametrize(
    "histories", [pytest.param(10, marks=pytest.mark.long), pytest.param(80, marks=pytest.mark.slow)]
)
def test_no_member_goes_back_in_any_order_of_events(histories: int) -> None:
    run_state_machine_as_test(TrustHistory, settings=settings(max_examples=histories, stateful_step_count=25))
