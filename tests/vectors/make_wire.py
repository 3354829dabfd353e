"""Makes `wire.json`: an example or more of every signed message, from fixed keys. Run after a change of the format."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire import decisions, devices, masking, results, sites
from fleetfed.shared.wire import messages as m
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.envelope import Digest, MessageKind
from fleetfed.shared.wire.privacy import Mechanism, Privacy
from fleetfed.shared.wire.update import SEALED_KEY_BYTES, SECURE_MODE_CODE, UpdateExtension, Usage

NOW = 1_790_000_000_000
AUTHORITY = SigningKey.from_seed(bytes(range(32)))


def identity(role: Role, name: str, site: str, serial: int) -> Identity:
    key = SigningKey.from_seed(bytes([serial]) * 32)
    certificate = Certificate(
        serial=serial,
        role=role,
        fleet="vectors",
        id=name,
        site=site,
        owner="someone",
        not_before=NOW - 1000,
        not_after=NOW + 10_000_000,
        public_key=key.public,
    )
    return Identity(
        key=key,
        certificate=certificate,
        encoded_certificate=issue(certificate, AUTHORITY),
        authority_key=AUTHORITY.public,
    )


MEMBERS = {
    Role.AUTHORITY: identity(Role.AUTHORITY, "authority", "_", 1),
    Role.COORDINATOR: identity(Role.COORDINATOR, "cloud", "_", 2),
    Role.GATEWAY: identity(Role.GATEWAY, "g-north", "north", 3),
    Role.DEVICE: identity(Role.DEVICE, "d-07", "north", 4),
    Role.OPERATOR: identity(Role.OPERATOR, "o-ann", "_", 5),
}

BLOB = make_publishable(b"a model file" * 40, chunk=32).ref
PLAN = Digest(bytes(range(32)))
_TRAIN = m.TrainPurpose(
    model_version=3,
    model_sha256=b"s" * 32,
    dimension=120,
    quantization=m.Quantization(bits=4, lane_bits=16, clips=(0.25, 0.5), weight_cap=600),
)
_ROUND: dict[str, Any] = {
    "purpose": _TRAIN,
    "round": 4,
    "opened": NOW,
    "deadline": NOW + 60_000,
    "expires": NOW + 120_000,
    "nonce": b"n" * 16,
}
BODIES: dict[MessageKind, tuple[Role, Any]] = {
    MessageKind.UPDATE: (Role.DEVICE, b"quantized integers"),
    MessageKind.DECLINE: (Role.DEVICE, m.Decline(plan=PLAN, reason=m.DeclineReason.LABELS, detail="arm: v7")),
    MessageKind.RECEIPT: (Role.GATEWAY, m.Receipt(message_id=b"i" * 16, header=b"h" * 32)),
    MessageKind.PROPOSE: (
        Role.GATEWAY,
        m.Proposal(plan=PLAN, headers=(b"header one", b"header two"), declined={"busy": 1}),
    ),
    MessageKind.COMMIT: (
        Role.COORDINATOR,
        m.Commit(plan=PLAN, gateway="g-north", proposal=b"p" * 32, members=b"a" * 16 + b"b" * 16),
    ),
    MessageKind.REVEAL: (Role.GATEWAY, m.Reveal(plan=PLAN, commit=b"c" * 32, count=2, words=bytes(range(64)) * 12)),
    MessageKind.MANIFEST: (
        Role.COORDINATOR,
        m.Manifest(
            version=3,
            parent=2,
            name="digits",
            sha256=b"s" * 32,
            size=480,
            card=BLOB,
            full=BLOB,
            full_version=2,
            full_sha256=b"b" * 32,
            patches=(
                m.PatchRef(base_version=2, base_sha256=b"b" * 32, target_version=3, target_sha256=b"s" * 32, blob=BLOB),
            ),
            created=NOW,
            metrics={"accuracy": 0.5},
        ),
    ),
    MessageKind.PLAN: (Role.COORDINATOR, m.Plan(**_ROUND)),
    MessageKind.ROUND_END: (
        Role.COORDINATOR,
        m.RoundEnd(round=4, plan=PLAN, outcome=m.Outcome.COMMITTED, version=4),
    ),
    MessageKind.DEVICE_COUNT: (
        Role.GATEWAY,
        m.DeviceCount(
            site="north",
            level=0,
            devices=2,
            ready=1,
            sleeping=1,
            lost=0,
        ),
    ),
    MessageKind.DEVICES: (
        Role.GATEWAY,
        devices.DeviceList(
            at=NOW,
            devices=(
                devices.DeviceSummary(
                    id="d-07",
                    site="north",
                    state=m.MemberState.READY,
                    since=NOW,
                    clock_offset=-5,
                    labels={"class": "pi5"},
                    round=4,
                    version=3,
                    outcome=devices.DeviceOutcome.DECLINED,
                    reason="busy",
                ),
            ),
        ),
    ),
    MessageKind.REQUEST: (
        Role.OPERATOR,
        m.Request(command=m.Command.ROUND_START, arguments={"rounds": -3, "fraction": 0.5, "note": None}),
    ),
    MessageKind.RESPONSE: (Role.COORDINATOR, m.Response(request=b"q" * 16, result={"round": 4, "ok": True})),
    MessageKind.STATUS: (
        Role.COORDINATOR,
        m.Status(state="collecting", round=4, version=3, sites_not_ready={"south": m.SiteState.DOWN}),
    ),
    MessageKind.SITES: (
        Role.AUTHORITY,
        sites.SiteList(version=3, sites=(sites.SitePlace(site="south", parent="north", gateway="g-south", serial=9),)),
    ),
    MessageKind.DECISIONS: (
        Role.COORDINATOR,
        decisions.Decisions(
            changes=(1_700_000_000_000, 1_700_000_060_000),
            quarantined=("d-1", "d-2"),
            withdrawn=("d-2",),
            holds={"default": decisions.Holds(held=True, rolled_back=7, restarted=1)},
            added_tasks=("camera",),
            sites=b"signed list",
        ),
    ),
    MessageKind.REVOCATIONS: (Role.AUTHORITY, m.Revocations(version=2, serials=(9, 70_000, 5_000_000_000))),
    MessageKind.COSIGN: (Role.GATEWAY, masking.Cosign(plan=PLAN, seal_key=b"k" * 32)),
    MessageKind.RESULTS: (
        Role.GATEWAY,
        results.Results(
            rounds=(
                results.RoundResult(round=3, plan=b"old plan", reason="below_minimum"),
                results.RoundResult(round=4, plan=PLAN[:8], version=4, left_out={"outlier": b"a" * 8 + b"b" * 8}),
            )
        ),
    ),
}
SECURE_MODE: dict[str, tuple[MessageKind, Role, Any]] = {
    "plan_secure": (
        MessageKind.PLAN,
        Role.COORDINATOR,
        m.Plan(
            **_ROUND,
            mode=m.Mode.SECURE,
            secure=masking.SecureAggregation(seal_key=b"k" * 32, minimum_cohort=3, minimum_owners=2),
            policy=7,
        ).with_train(
            privacy=Privacy(
                mechanism=Mechanism.GATEWAYS,
                clip=100.0,
                noise_multiplier=5.0,
                max_participations=50,
                min_separation=2,
                epsilon=7.25,
                delta=2.0**-20,
            ),
        ),
    ),
    "update_secure": (MessageKind.UPDATE, Role.DEVICE, b"masked words"),
    "reveal_left_out": (
        MessageKind.REVEAL,
        Role.GATEWAY,
        m.Reveal(plan=PLAN, commit=b"c" * 32, count=2, words=bytes(range(64)), left_out={"east": "g-east"}),
    ),
    "reveal_rejected": (
        MessageKind.REVEAL,
        Role.GATEWAY,
        m.Reveal(
            plan=PLAN,
            commit=b"c" * 32,
            count=0,
            words=b"",
            reason=RejectReason.BELOW_MINIMUM,
            detail="2 of 3 contributors",
        ),
    ),
}
"""What else secure mode says, by the name of the vector."""
EXAMPLES = {kind.name.lower(): (kind, *BODIES[kind]) for kind in MessageKind} | SECURE_MODE


def make() -> dict[str, Any]:
    """The vectors, by name: the kind's, or one of `SECURE_MODE`."""
    found: dict[str, Any] = {"authority": AUTHORITY.public.hex(), "messages": {}}
    for name, (kind, role, body) in EXAMPLES.items():
        counter = itertools.count(100)
        signer = MEMBERS[role].signer(
            sequence=lambda counter=counter: next(counter),  # type: ignore[misc]
            randomness=lambda size, kind=kind: bytes([kind]) * size,  # type: ignore[misc]
        )
        extension = b""
        if kind is MessageKind.UPDATE:
            masked = name == "update_secure"
            extension = UpdateExtension(
                mode=SECURE_MODE_CODE if masked else 0,
                usage=Usage(sent=900, received=4000, processor=700, training=650) if masked else None,
                bits=4,
                lane_bits=16,
                dimension=120,
                meta_words=9,
                plan=PLAN,
                model_sha256=b"s" * 32,
                boxes=tuple(bytes([reader]) * SEALED_KEY_BYTES for reader in b"GC") if masked else (),
            ).encode()
        sent = signer.sign(kind, body, now=NOW, round=4, lifetime=60_000, extension=extension)
        found["messages"][name] = sent.encode().hex()
    return found


if __name__ == "__main__":
    Path(__file__).with_name("wire.json").write_text(json.dumps(make(), indent=1) + "\n")
