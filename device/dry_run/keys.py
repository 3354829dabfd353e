"""The keys and the trust metadata of a fleet that exists only in memory."""

from __future__ import annotations

import itertools
import os
from typing import Any, Final

from fleetfed.device.dry_run import TRIAL_NAME
from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.trust import TrustBundle

_POLICY_TOML: Final = b'modes = ["plain", "secure"]\nminimum_cohort = 2\n'


class ThrowawayKeys:
    """The members of one task.

    Args:
        task: The task's name; empty for the default task.
        now: Unix milliseconds. All certificates and metadata are valid from a day before until a day after this time.

    Attributes:
        device: The device's identity, with current trust metadata.
        coordinator: Signs the coordinator's messages.
        gateway: Signs the gateway's messages.
    """

    def __init__(self, task: str, now: Milliseconds) -> None:
        self._task = task
        self._now = now
        self._expires = tuf.to_datetime(now + DAY_MS)
        self._serials = itertools.count(1)
        self._authority = SigningKey.generate()
        self._owner = SigningKey.generate()
        coordinator_key = SigningKey.generate()
        self._root = self._make_root()
        self._bundle = self._make_bundle(coordinator_key)
        self.device = self._certify(SigningKey.generate(), Role.DEVICE)
        self.coordinator = _signer_of(self._certify(coordinator_key, Role.COORDINATOR))
        self.gateway = _signer_of(self._certify(SigningKey.generate(), Role.GATEWAY))

    def _certify(self, key: SigningKey, role: Role) -> Identity:
        certificate = Certificate(
            serial=next(self._serials),
            role=role,
            fleet=TRIAL_NAME,
            id=f"{TRIAL_NAME}-{role.name.lower()}",
            site=TRIAL_NAME,
            not_before=self._now - DAY_MS,
            not_after=self._now + DAY_MS,
            public_key=key.public,
        )
        return Identity(
            key=key,
            certificate=certificate,
            encoded_certificate=issue(certificate, self._authority),
            authority_key=self._authority.public,
            root=self._root,
            bundle=self._bundle,
            task=self._task,
        )

    def _make_root(self) -> bytes:
        root = tuf.Root(expires=self._expires, consistent_snapshot=False)
        for role in root.roles:
            root.add_key(tuf.Ed25519Key.of(self._owner.public, TRIAL_NAME), role)
        return self._sign(root)

    def _make_bundle(self, coordinator: SigningKey) -> bytes:
        roles = [role.name.lower() for role in Role]
        authorities = f'[[authority]]\nname = "{TRIAL_NAME}"\nkey = "{self._authority.public.hex()}"\nroles = {roles}\n'
        contents = {files.POLICY_FILE: _POLICY_TOML, files.AUTHORITIES_FILE: authorities.encode()}
        hashes = {path: tuf.TargetFile.from_data(path, data, ["sha256"]) for path, data in contents.items()}
        key = tuf.Ed25519Key.of(coordinator.public, TRIAL_NAME)
        rounds = tuf.DelegatedRole(tuf.ROUNDS_ROLE, [key.keyid], threshold=1, terminating=True, paths=["rounds/*"])
        delegations = tuf.Delegations({key.keyid: key}, {tuf.ROUNDS_ROLE: rounds})
        targets = self._sign(tuf.Targets(expires=self._expires, targets=hashes, delegations=delegations))
        snapshot = self._sign(
            tuf.Snapshot(expires=self._expires, meta={tuf.TARGETS_METADATA_FILE: _reference_to(targets)})
        )
        timestamp = tuf.Timestamp(
            expires=self._expires,
            snapshot_meta=_reference_to(snapshot),
            unrecognized_fields={tuf.ISSUED_AT_FIELD: self._now, tuf.REVOCATIONS_VERSION_FIELD: 0},
        )
        bundle = TrustBundle(
            roots=(self._root,), targets=targets, snapshot=snapshot, timestamp=self._sign(timestamp), files=contents
        )
        return codec.encode(bundle)

    def _sign(self, content: Any) -> bytes:
        metadata = tuf.Metadata(content)
        tuf.sign(metadata, self._owner)
        return metadata.to_bytes()


def _reference_to(metadata: bytes) -> tuf.MetaFile:
    return tuf.MetaFile.from_data(1, metadata, ["sha256"])


def _signer_of(identity: Identity) -> Signer:
    return identity.signer(sequence=itertools.count(1).__next__, randomness=os.urandom)
