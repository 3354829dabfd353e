"""The helper's checks: every known way to ask it for the mask of a single device is rejected."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import numpy as np
import pytest
from fleetfed_testing.helper_round import COMMIT_NONCE, GATEWAY_NONCE, HelperRound, question
from fleetfed_testing.signed_fleet import SignedFleet
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.helper.checks import BadSeedsError, layout_of, verify
from fleetfed.cloud_coordinator.helper.events import Key
from fleetfed.cloud_coordinator.helper.request import CheckedRequest
from fleetfed.cloud_coordinator.helper.state_machine import SKEW
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure import masking, prg
from fleetfed.shared.secure.box import Recipient, seal
from fleetfed.shared.secure.buckets import assign_buckets, commit_nonce
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.masking import MAX_NAMED, MaskRequest
from fleetfed.shared.wire.messages import Commit, Eligibility, Mode, Proposal, Revocations
from fleetfed.shared.wire.quarantine import encode_quarantine, quarantine_digest
from fleetfed.shared.wire.update import BOX_SIZE, UpdateExtension

DEVICES = ("d-1", "d-2", "d-3", "d-4")


class HelperHarness:
    """The helper's checks without a network."""

    def __init__(self) -> None:
        self.fleet = SignedFleet(policy=UNRESTRICTED, owners={name: f"owner-{name}" for name in DEVICES})
        self.verifier: Verifier = self.fleet.verifier()
        self.key_expires = self.fleet.now + 10_000_000

    def round(self, *devices: str, **changes: Any) -> HelperRound:
        rnd = HelperRound.of(self.fleet, **changes)
        rnd.add(*devices)
        return rnd

    def verify(self, rnd: HelperRound, request: MaskRequest) -> CheckedRequest:
        assert rnd.plan.secure is not None
        key = Key(
            public=self.fleet.seal("h-main").public,
            message=rnd.plan.secure.helper,
            issued=self.fleet.now,
            expires=self.key_expires,
        )
        return verify(
            request,
            question(request),
            verifier=self.verifier,
            key=lambda message: key if message == key.message else None,
            secret=lambda public: self.fleet.seal("h-main"),
            now=self.fleet.now,
        )

    def rejects(self, reason: RejectReason, rnd: HelperRound, request: MaskRequest) -> None:
        with pytest.raises(RemoteProtocolError) as raised:
            self.verify(rnd, request)
        assert raised.value.reason is reason, str(raised.value)


@pytest.fixture
def harness() -> HelperHarness:
    return HelperHarness()


def masks(harness: HelperHarness, rnd: HelperRound, devices: tuple[str, ...] | list[str]) -> list[int]:
    """Return the sum of the helper's masks, computed from the devices' updates."""
    words = harness.fleet.ring.layout.zeros()
    for name in devices:
        header = rnd.updates[name].header
        seed = masking.open_seed(header, Recipient.HELPER, harness.fleet.seal("h-main"))
        prg.add_masks(words, [masking.mask_key(seed, masking.binding_of(header))])
    return words.tolist()


def words(data: bytes) -> list[int]:
    return np.frombuffer(data, dtype="<u8").tolist()


def test_the_masks_of_a_committed_set(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    job = harness.verify(rnd, rnd.request(DEVICES[:3]))
    assert (job.claim.round, job.claim.gateway, job.claim.devices) == (1, "g-north", frozenset(DEVICES[:3]))
    (total,) = job.add_up()
    assert words(total) == masks(harness, rnd, DEVICES[:3])


def test_with_the_coordinators_part_the_sum_comes_out(harness: HelperHarness) -> None:
    """Gateway, coordinator and helper each contribute their part."""
    fleet, rnd = harness.fleet, harness.round(*DEVICES)
    total = fleet.ring.layout.zeros()
    for update in rnd.updates.values():
        n_words = fleet.ring.layout.n_words
        total += masking.open_words(update.header, update.body, secret=fleet.seal("g-north"), n_words=n_words)
    (helpers,) = harness.verify(rnd, rnd.request()).add_up()
    total -= np.frombuffer(helpers, dtype="<u8")
    values, meta = fleet.unmask([update.header for update in rnd.updates.values()], total)
    assert values.tolist() == np.sum([fleet.values(number) for number in range(len(DEVICES))], axis=0).tolist()
    assert int(meta[0]) == len(DEVICES)


def test_one_sum_forevery_bucket_by_site_and_index(harness: HelperHarness) -> None:
    rnd = HelperRound.of(harness.fleet, secure={"minimum_cohort": 2, "bucket": 2})
    rnd.add("d-s1", "d-s2", "d-s3", "d-s4", "d-s5", site="south")
    rnd.add(*DEVICES)
    job = harness.verify(rnd, rnd.request())
    by_id = {update.id: name for name, update in rnd.updates.items()}
    expected = []
    for site in ("north", "south"):
        ids = [each.id for name, each in rnd.updates.items() if harness.fleet.signer(name).certificate.site == site]
        coin = {"gateway_nonce": GATEWAY_NONCE, "coordinator_nonce": COMMIT_NONCE}
        for bucket in assign_buckets(dict.fromkeys(ids, ""), 2, minimum_owners=1, **coin):
            expected.append(masks(harness, rnd, [by_id[each] for each in bucket]))
    assert [words(each) for each in job.add_up()] == expected
    assert len(expected) == 4


# --- The plan --------------------------------------------------------------------------------------------------------


def test_a_plan_that_the_coordinator_did_not_sign(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    forged = harness.fleet.signer("g-north", Role.GATEWAY, "north").sign(
        MessageKind.PLAN, rnd.plan, now=harness.fleet.now
    )
    harness.rejects(RejectReason.WRONG_ROLE, rnd, replace(rnd.request(), plan=forged.encode()))


def test_a_plan_below_the_policy(harness: HelperHarness) -> None:
    harness.verifier.policy = replace(UNRESTRICTED, minimum_cohort=3, seed_holders=2)
    rnd = harness.round(*DEVICES, secure={"minimum_cohort": 2})
    harness.rejects(RejectReason.BELOW_POLICY, rnd, rnd.request())
    fine = harness.round("d-5", "d-6", "d-7", round=2, secure={"minimum_cohort": 3})
    harness.verify(fine, fine.request())


def test_a_plain_plan(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    plan, message = harness.fleet.plan(1, mode=Mode.PLAIN)
    harness.rejects(RejectReason.WRONG_PLAN, rnd, replace(rnd.request(), plan=message.encode()))
    assert plan.secure is None


def test_a_plan_with_one_seed_holder(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    _, message = harness.fleet.plan(1, mode=Mode.SECURE, secure=harness.fleet.secure())
    harness.rejects(RejectReason.WRONG_PLAN, rnd, replace(rnd.request(), plan=message.encode()))


def test_a_plan_that_names_another_helpers_key(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    _, message = harness.fleet.plan(1, mode=Mode.SECURE, secure=harness.fleet.secure(helper=True))
    assert rnd.plan.secure is not None
    harness.rejects(RejectReason.WRONG_PLAN, rnd, replace(rnd.request(), plan=message.encode()))


def test_a_round_that_outlives_the_key(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    harness.key_expires = rnd.plan.expires - 1
    harness.rejects(RejectReason.EXPIRED, rnd, rnd.request())


def test_a_round_that_is_over(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    request = rnd.request()
    harness.fleet.now = rnd.plan.expires + SKEW + 1
    harness.rejects(RejectReason.LATE, rnd, request)


def test_buckets_below_the_minimum(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES, secure={"minimum_cohort": 3, "bucket": 2})
    harness.rejects(RejectReason.BELOW_POLICY, rnd, rnd.request())


# --- Proposal and commit ---------------------------------------------------------------------------------------------


def test_a_proposal_that_no_gateway_signed(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    body = Proposal(plan=rnd.hash, headers=tuple(each.header.encode() for each in rnd.updates.values()))
    forged = harness.fleet.coordinator.sign(MessageKind.PROPOSE, body, now=harness.fleet.now, round=1)
    harness.rejects(RejectReason.WRONG_ROLE, rnd, rnd.ask(forged, rnd.commit(forged)))


def test_a_proposal_for_another_plan(harness: HelperHarness) -> None:
    rnd, other = harness.round(*DEVICES), harness.round("d-1", round=2)
    harness.rejects(RejectReason.WRONG_PLAN, rnd, rnd.ask(other.proposal(), rnd.commit(rnd.proposal())))


def test_a_commit_that_the_coordinator_did_not_sign(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    proposal = rnd.proposal()
    members = b"".join(sorted(each.id for each in rnd.updates.values()))
    body = Commit(plan=rnd.hash, gateway="g-north", proposal=proposal.header.hash, members=members)
    forged = harness.fleet.signer("g-north", Role.GATEWAY, "north").sign(
        MessageKind.COMMIT, body, now=harness.fleet.now, round=1
    )
    harness.rejects(RejectReason.WRONG_ROLE, rnd, rnd.ask(proposal, forged))


def test_a_commit_for_another_proposal(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    harness.rejects(RejectReason.NOT_PROPOSED, rnd, rnd.ask(rnd.proposal(), rnd.commit(rnd.proposal())))


def test_a_commit_to_another_gateway(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    proposal = rnd.proposal()
    harness.rejects(RejectReason.NOT_PROPOSED, rnd, rnd.ask(proposal, rnd.commit(proposal, gateway="g-south")))


def test_a_commit_for_another_plan(harness: HelperHarness) -> None:
    rnd, other = harness.round(*DEVICES), harness.round(*DEVICES, round=2)
    proposal = rnd.proposal()
    harness.rejects(RejectReason.WRONG_PLAN, rnd, rnd.ask(proposal, other.commit(proposal)))


@pytest.mark.parametrize(
    "members",
    [b"", b"x" * 15, lambda ids: b"".join(sorted(ids, reverse=True)), lambda ids: b"".join(sorted([*ids, ids[0]]))],
    ids=["none", "half an id", "not sorted", "twice"],
)
def test_members_that_are_no_set(harness: HelperHarness, members: bytes | Callable[[list[bytes]], bytes]) -> None:
    rnd = harness.round(*DEVICES)
    proposal = rnd.proposal()
    ids = [each.id for each in rnd.updates.values()]
    body = Commit(
        plan=rnd.hash,
        gateway="g-north",
        proposal=proposal.header.hash,
        members=members if isinstance(members, bytes) else members(list(ids)),
    )
    commit = harness.fleet.coordinator.sign(MessageKind.COMMIT, body, now=harness.fleet.now, round=1)
    harness.rejects(RejectReason.MALFORMED, rnd, rnd.ask(proposal, commit))


def test_a_member_that_was_not_proposed(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    harness.rejects(RejectReason.NOT_PROPOSED, rnd, rnd.request(DEVICES, proposed=DEVICES[:3]))


def test_a_proposal_that_is_larger_than_its_cohort_can_be(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES, cohort=4)
    bomb = harness.fleet.signer("g-north", Role.GATEWAY, "north").sign(
        MessageKind.PROPOSE, bytes(1_000_000), now=harness.fleet.now, round=1
    )
    harness.rejects(RejectReason.TOO_LARGE, rnd, rnd.ask(bomb, rnd.commit(bomb)))


# --- Headers ----------------------------------------------------------------------------------------------------------


def test_a_header_that_its_device_did_not_sign(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    header = rnd.updates["d-1"].header
    raw = bytearray(header.encode())
    raw[48] ^= 1
    headers = [bytes(raw), *(rnd.updates[name].header.encode() for name in DEVICES[1:])]
    body = Proposal(plan=rnd.hash, headers=tuple(headers))
    proposal = harness.fleet.signer("g-north", Role.GATEWAY, "north").sign(
        MessageKind.PROPOSE, body, now=harness.fleet.now, round=1
    )
    harness.rejects(RejectReason.BAD_SIGNATURE, rnd, rnd.ask(proposal, rnd.commit(proposal)))


def test_a_header_of_a_device_that_is_revoked(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    serial = harness.fleet.signer("d-2").certificate.serial
    harness.verifier.revoke(Revocations(version=2, serials=(serial,)))
    harness.rejects(RejectReason.REVOKED, rnd, rnd.request())
    harness.verify(rnd, rnd.request(("d-1", "d-3", "d-4")))


def test_a_header_of_a_device_that_is_quarantined(harness: HelperHarness) -> None:
    listed = encode_quarantine(("d-2",))
    rnd = harness.round(*DEVICES, eligibility=Eligibility(quarantine=quarantine_digest(listed)))
    harness.rejects(RejectReason.BODY_MISMATCH, rnd, rnd.request())
    harness.rejects(RejectReason.NOT_SELECTED, rnd, replace(rnd.request(), quarantine=listed))
    harness.verify(rnd, replace(rnd.request(("d-1", "d-3", "d-4")), quarantine=listed))


def test_a_header_that_no_device_signed(harness: HelperHarness) -> None:
    """A gateway that invents devices cannot certify them."""
    rnd = harness.round("d-1", "d-2")
    harness.fleet.identity("g-sybil", Role.GATEWAY, "sybil")
    rnd.add("g-sybil")
    harness.rejects(RejectReason.WRONG_ROLE, rnd, rnd.request())


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"model_sha256": b"o" * 32}, RejectReason.WRONG_MODEL),
        ({"mode": 0}, RejectReason.WRONG_SHAPE),
        ({"suite": 9}, RejectReason.WRONG_SHAPE),
        ({"bits": 4}, RejectReason.WRONG_SHAPE),
        ({"lane_bits": 16}, RejectReason.WRONG_SHAPE),
        ({"dimension": 9}, RejectReason.WRONG_SHAPE),
        ({"meta_words": 1}, RejectReason.WRONG_SHAPE),
        ({"round": 2}, RejectReason.WRONG_PLAN),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else str(value),
)
def test_a_header_of_another_shape(harness: HelperHarness, change: dict[str, Any], reason: RejectReason) -> None:
    rnd = harness.round("d-1", "d-2")
    rnd.add("d-3", **change)
    harness.rejects(reason, rnd, rnd.request())


def test_a_header_for_another_plan(harness: HelperHarness) -> None:
    rnd, other = harness.round("d-1", "d-2"), harness.round("d-3")
    rnd.updates |= other.updates
    harness.rejects(RejectReason.WRONG_PLAN, rnd, rnd.request())


def test_a_device_that_the_plan_does_not_select(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES, fraction=0.0)
    harness.rejects(RejectReason.NOT_SELECTED, rnd, rnd.request())


def test_two_updates_of_one_device(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    again = harness.fleet.secure_update("d-1", rnd.plan, rnd.hash, gateway_key=harness.fleet.seal("g-north").public)
    rnd.updates["again"] = again
    harness.fleet._signers["again"] = harness.fleet.signer("d-1")
    harness.rejects(RejectReason.DUPLICATE, rnd, rnd.request())


def test_a_box_for_another_header(harness: HelperHarness) -> None:
    """Another device's seed under this one's name: the box is bound to the header that it was sealed for."""
    rnd = harness.round(*DEVICES)
    victim = rnd.updates["d-1"].header

    def copied(header: Any, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
        return body, (*boxes[:2], UpdateExtension.decode(victim).boxes[2])

    rnd.add("d-sybil", change=copied)
    harness.rejects(RejectReason.BAD_BOX, rnd, rnd.request())


def test_a_seed_that_another_update_has(harness: HelperHarness) -> None:
    """Devices with the same broken random generator have masks that are not independent."""
    rnd = harness.round("d-1", "d-2")

    def same(device: str) -> None:
        def change(header: Any, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
            fixed = harness.fleet.extension(rnd.plan, rnd.hash, mode=1, suite=1).fixed()
            bound = masking.binding(header, fixed)
            return body, (*boxes[:2], seal(b"s" * 32, Recipient.HELPER, bound, harness.fleet.seal("h-main").public))

        rnd.add(device, change=change)

    same("d-3")
    harness.verify(rnd, rnd.request())
    same("d-4")
    harness.rejects(RejectReason.REUSED_SEED, rnd, rnd.request())
    assert named(harness, rnd) == ("d-3", "d-4")


def named(harness: HelperHarness, rnd: HelperRound) -> tuple[str, ...]:
    """Return the devices that the helper names in its rejection."""
    with pytest.raises(BadSeedsError) as raised:
        harness.verify(rnd, rnd.request())
    return raised.value.devices


def test_all_whose_boxes_do_not_open_are_named_and_nobody_else(harness: HelperHarness) -> None:
    """One junk box turns its gateway's whole sum into noise; only the helper can see whose it is."""
    rnd = harness.round(*DEVICES)
    for name in ("d-6", "d-5"):
        rnd.add(name, change=lambda _, body, boxes: (body, (*boxes[:2], bytes(BOX_SIZE))))
    assert named(harness, rnd) == ("d-5", "d-6")
    many = [f"d-j{number:03}" for number in range(MAX_NAMED)]
    for name in many:
        rnd.add(name, change=lambda _, body, boxes: (body, (*boxes[:2], bytes(BOX_SIZE))))
    assert named(harness, rnd) == ("d-5", "d-6", *many)[:MAX_NAMED]


# --- Sites -----------------------------------------------------------------------------------------------------------


def test_a_set_of_one(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES[:3])
    harness.rejects(RejectReason.BELOW_MINIMUM, rnd, rnd.request(("d-1",)))


def test_a_site_with_too_few_members_of_a_large_set(harness: HelperHarness) -> None:
    """Each site needs enough members, because its gateway may leak its sum."""
    rnd = harness.round(*DEVICES, secure={"minimum_cohort": 3})
    rnd.add("d-s1", "d-s2", site="south")
    harness.rejects(RejectReason.BELOW_MINIMUM, rnd, rnd.request())
    rnd.add("d-s3", site="south")
    harness.verify(rnd, rnd.request())


def test_too_few_owners(harness: HelperHarness) -> None:
    harness.fleet.owners |= dict.fromkeys(("d-x", "d-y", "d-z"), "one")
    rnd = harness.round("d-x", "d-y", "d-z", secure={"minimum_owners": 2})
    harness.rejects(RejectReason.BELOW_OWNERS, rnd, rnd.request())
    rnd.add("d-1")
    harness.verify(rnd, rnd.request())


def test_no_bucket_has_fewer_owners_than_a_sum_must_have(harness: HelperHarness) -> None:
    """However the buckets are drawn, at least one of two would have one or two owners."""
    names = [f"d-m{number}" for number in range(6)]
    harness.fleet.owners |= dict.fromkeys(names, "mallory")
    rnd = harness.round("d-1", "d-2", *names, secure={"minimum_cohort": 4, "minimum_owners": 3, "bucket": 4})
    (total,) = harness.verify(rnd, rnd.request()).add_up()
    assert words(total) == masks(harness, rnd, ["d-1", "d-2", *names])


def test_devices_without_an_owner_count_as_one(harness: HelperHarness) -> None:
    rnd = harness.round("d-x", "d-y", "d-z", secure={"minimum_owners": 2})
    harness.rejects(RejectReason.BELOW_OWNERS, rnd, rnd.request())


def test_more_members_than_the_lanes_hold(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES, cohort=3)
    harness.rejects(RejectReason.COHORT_FULL, rnd, rnd.request())


def test_too_many_left_out(harness: HelperHarness) -> None:
    """A coordinator that could leave out any device could leave out all but its own."""
    rnd = harness.round(*DEVICES, "d-5", "d-6")
    harness.rejects(RejectReason.TOO_MANY_EXCLUDED, rnd, rnd.request(DEVICES[:3]))
    harness.verify(rnd, rnd.request(DEVICES))


def proposal_with(harness: HelperHarness, rnd: HelperRound, *more: bytes, first: bool = False) -> Any:
    """Return a proposal with further headers before or after the right ones."""
    headers = [update.header.encode() for update in rnd.updates.values()]
    body = Proposal(plan=rnd.hash, headers=tuple([*more, *headers] if first else [*headers, *more]))
    gateway = harness.fleet.signer("g-north", Role.GATEWAY, "north")
    return gateway.sign(MessageKind.PROPOSE, body, now=harness.fleet.now, round=1)


def test_junk_in_the_name_of_a_site_does_not_count_against_it(harness: HelperHarness) -> None:
    """Otherwise a hostile gateway elsewhere in the tree could stop every round."""
    rnd = harness.round(*DEVICES)
    other = harness.round("d-x1", "d-x2", "d-x3")
    junk = []
    for update in other.updates.values():
        raw = bytearray(update.header.encode())
        raw[60] ^= 1
        junk.append(bytes(raw))
    proposal = proposal_with(harness, rnd, *junk, b"no header at all")
    assert len(harness.verify(rnd, rnd.ask(proposal, rnd.commit(proposal))).claim.devices) == len(DEVICES)


@pytest.mark.parametrize("first", [False, True])
def test_a_copy_of_a_header_with_a_broken_signature_hides_nobody(harness: HelperHarness, first: bool) -> None:
    rnd = harness.round(*DEVICES)
    header = rnd.updates["d-1"].header
    broken = replace(header, signature=bytes(64)).encode()
    proposal = proposal_with(harness, rnd, broken, header.encode(), first=first)
    job = harness.verify(rnd, rnd.ask(proposal, rnd.commit(proposal)))
    assert words(job.add_up()[0]) == masks(harness, rnd, DEVICES)


def test_two_good_headers_with_one_message_id(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    taken = rnd.updates["d-1"].id
    harness.fleet.signer("d-5")._randomness = lambda size: taken
    rnd.add("d-5")
    extra = rnd.updates.pop("d-5").header.encode()
    proposal = proposal_with(harness, rnd, extra)
    harness.rejects(RejectReason.DUPLICATE, rnd, rnd.ask(proposal, rnd.commit(proposal)))


# --- Nonces ----------------------------------------------------------------------------------------------------------


def test_nonces(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES, secure={"minimum_cohort": 2, "bucket": 2})
    request = rnd.request()
    harness.verify(rnd, request)
    for nonces in ({}, {"north": b"x" * 16}, {"north": GATEWAY_NONCE, "south": GATEWAY_NONCE}):
        harness.rejects(RejectReason.BAD_NONCE, rnd, replace(request, nonces=nonces))


def test_a_site_that_committed_to_two_nonces(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES, secure={"minimum_cohort": 2, "bucket": 2})
    two = [("north", commit_nonce(nonce)) for nonce in (GATEWAY_NONCE, b"other nonce 1234")]
    proposal = rnd.proposal(nonces=two)
    harness.rejects(RejectReason.BAD_NONCE, rnd, rnd.ask(proposal, rnd.commit(proposal)))


def test_nonces_without_buckets(harness: HelperHarness) -> None:
    rnd = harness.round(*DEVICES)
    harness.rejects(RejectReason.BAD_NONCE, rnd, replace(rnd.request(), nonces={"north": GATEWAY_NONCE}))


def test_every_bit_of_what_was_signed_counts(harness: HelperHarness) -> None:
    """A change to any byte of the three messages is rejected."""
    rnd = harness.round(*DEVICES[:2])
    request = rnd.request()
    for name in ("plan", "proposal", "commit"):
        raw = getattr(request, name)
        for at in itertools.chain(range(0, len(raw), 7), [len(raw) - 1]):
            changed = bytearray(raw)
            changed[at] ^= 1
            with pytest.raises(RemoteProtocolError):
                harness.verify(rnd, replace(request, **cast(Any, {name: bytes(changed)})))


# --- All rules at once -----------------------------------------------------------------------------------------------

NORTH, SOUTH = tuple(f"d-n{i}" for i in range(7)), tuple(f"d-s{i}" for i in range(5))


@pytest.fixture(scope="module")
def crowd() -> tuple[HelperHarness, HelperRound]:
    """Return two sites with three owners, in a round that needs three members of two owners."""
    harness = HelperHarness()
    harness.fleet.owners = {name: f"owner-{index % 3}" for index, name in enumerate(NORTH + SOUTH)}
    rnd = HelperRound.of(harness.fleet, secure={"minimum_cohort": 3, "minimum_owners": 2, "bucket": 3})
    rnd.add(*NORTH)
    rnd.add(*SOUTH, site="south")
    return harness, rnd


@settings(max_examples=150, deadline=None)
@given(members=st.sets(st.sampled_from(NORTH + SOUTH), min_size=1), hidden=st.sets(st.sampled_from(NORTH + SOUTH)))
def test_masks_are_given_exactly_where_every_site_keeps_every_rule(
    crowd: tuple[HelperHarness, HelperRound], members: set[str], hidden: set[str]
) -> None:
    harness, rnd = crowd
    proposed = [name for name in rnd.updates if name in members or name not in hidden]
    allowed = True
    for site in (NORTH, SOUTH):
        own, out = [n for n in site if n in members], [n for n in site if n in proposed and n not in members]
        owners = {harness.fleet.owners[name] for name in own}
        if own:
            allowed &= len(own) >= 3 and len(owners) >= 2 and not (len(out) > 2 and 20 * len(out) > len(own) + len(out))
    chosen = [name for name in rnd.updates if name in members]
    proposal = rnd.proposal(devices=proposed)
    sites = {harness.fleet.signer(name).certificate.site for name in chosen}
    request = rnd.ask(proposal, rnd.commit(proposal, chosen), nonces=dict.fromkeys(sites, GATEWAY_NONCE))
    try:
        job = harness.verify(rnd, request)
    except RemoteProtocolError:
        assert not allowed
        return
    assert allowed
    assert all(len(keys) >= 3 for keys in job.sums)
    total = harness.fleet.ring.layout.zeros()
    for part in job.add_up():
        total += np.frombuffer(part, dtype="<u8")
    assert total.tolist() == masks(harness, rnd, chosen)


def test_masks_are_as_long_as_what_travels_and_never_longer_than_the_model(harness: HelperHarness) -> None:
    plan = harness.round("d-1").plan
    size = plan.dimension
    assert layout_of(plan).dimension == size
    assert layout_of(replace(plan, sketch=(size - 3, 1))).dimension == size - 2
    with pytest.raises(RemoteProtocolError) as caught:
        layout_of(replace(plan, sketch=(size, 1)))
    assert caught.value.reason is RejectReason.WRONG_SHAPE
