"""Covers members that are older than the previous release: a gateway neither waits for them nor counts them."""

import pytest

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.version import PREVIOUS_VERSION, VERSION
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.topics import MemberKind, Verb

UNSUPPORTED = "fleetfed-device 0.4.0"


@pytest.mark.long_cases
@pytest.mark.parametrize("software", [VERSION, "{}.{}.0".format(*PREVIOUS_VERSION), "99.0.0", "", "custom"])
async def test_other_versions_take_part(gateway, software):
    gateway.present("d-0", software=software)
    gateway.open_round()
    assert gateway.round().devices.expected() == {"d-0"}


@pytest.mark.parametrize("state", [MemberState.READY, MemberState.SLEEPING, MemberState.RESTING])
async def test_unsupported_device_is_not_ready_until_it_is_upgraded(gateway, state):
    def shown():
        presence = gateway.machine.members.presence(MemberKind.DEVICE, "d-0")
        return presence.state, presence.problem

    gateway.present("d-0", state=state, software=UNSUPPORTED)
    assert shown() == (MemberState.NOT_READY, "too_old")
    gateway.present("d-0", state=state, software=VERSION)
    assert shown() == (state, "")


async def test_unsupported_device_is_told_not_to_train_and_its_update_is_rejected(gateway):
    gateway.present("d-0")
    gateway.present("d-early", software=UNSUPPORTED)
    plan, plan_hash = gateway.open_round()
    gateway.present("d-late", software=UNSUPPORTED)
    gateway.update("d-late", gateway.fleet.update("d-late", plan, plan_hash))
    await gateway.quiet()
    assert [(each.header, each.reason) for each in gateway.receipts("d-early")] == [
        (plan_hash, RejectReason.QUARANTINED)
    ]
    notice, rejection = gateway.receipts("d-late")
    assert (notice.reason, rejection.reason) == (RejectReason.QUARANTINED, RejectReason.UNKNOWN_VERSION)
    assert rejection.detail == (
        f"'{UNSUPPORTED}' joins no round, because FleetFed {VERSION} needs at least version 0.5. Upgrade it"
    )
    assert (gateway.round().devices.expected(), gateway.round().record.accepted) == ({"d-0"}, {})


async def test_unsupported_device_that_was_just_lost_is_not_expected_to_return(gateway):
    gateway.present("d-0", "d-lost")
    gateway.present("d-old", software=UNSUPPORTED)
    gateway.present("d-lost", "d-old", state=MemberState.LOST)
    plan, _ = gateway.open_round()
    assert set(gateway.machine.members.available(plan, gateway.fleet.now)) == {"d-0", "d-lost"}


async def test_proposal_of_an_unsupported_child_gateway_is_rejected(gateway):
    gateway.present("d-0")
    gateway.present("g-below", kind=MemberKind.GATEWAY, software="fleetfed-gateway 0.4.0")
    gateway.open_round()
    signer = gateway.fleet.signer("g-below", Role.GATEWAY, "below")
    proposal = signer.sign(MessageKind.PROPOSE, b"", now=gateway.fleet.now, round=1)
    gateway.say(MemberKind.GATEWAY, "g-below", Verb.PROPOSE, proposal)
    await gateway.quiet()
    assert [each.reason for each in gateway.receipts("g-below", MemberKind.GATEWAY)] == [RejectReason.UNKNOWN_VERSION]
