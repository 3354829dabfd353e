"""The status warns of the expiry dates that an operator has published."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World

from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.control.access import check_access
from fleetfed.shared.control.commands import PublishTrust
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.expiry import Expiry
from fleetfed.shared.wire.messages import Command, Revocations


async def test_status_warns_60_days_ahead_of_unrevoked_certificates_and_cas_after_a_restart(world: World) -> None:
    now, bundle = world.clock.now, world.coordinator.shared.trust.store.bundle
    dates = (
        Expiry(name="broker", at=now + 60 * DAY_MS, serial=70),
        Expiry(name="later", at=now + 61 * DAY_MS, serial=71),
        Expiry(name="revoked", at=now, serial=72),
        Expiry(name="acme", at=now - DAY_MS, listener="site"),
    )
    for expiries in (dates, None):
        command = PublishTrust(bundle=bundle, expiries=expiries)
        assert (await world.ask(Command.KEYS_PUBLISH, **command.arguments())).error == ""
    await world.restart()
    world.coordinator.shared.verifier.revoke(Revocations(version=1, serials=(72,)))
    ca, broker = (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    assert "acme expired 1.0 days ago; run `fleetfed keys add-ca acme --listener site" in ca
    assert "broker expires in 60.0 days; run `fleetfed keys renew-certificates broker`" in broker


async def test_key_publisher_cannot_replace_the_expiry_dates(world: World) -> None:
    sender = world.fleet.signer("publisher", Role.KEY_PUBLISHER, "_").certificate
    with pytest.raises(CommandError, match="key publisher"):
        check_access(sender, PublishTrust(bundle=b"", expiries=()), lambda _: None, lambda _: False)
