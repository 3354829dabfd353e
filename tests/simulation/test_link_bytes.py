"""Covers what a device receives in a round, once it has the certificates and settings."""

from __future__ import annotations

import pytest

from fleetfed.shared.wire.bulletin import Bulletin
from tests.simulation.ops import DeliverAll, SleepDevice, StartRound, WakeDevice, all_train
from tests.simulation.setting import SECURE
from tests.simulation.world import world

_FRAMING = 3 * 22 + 2 * 40 + 4
"""Bytes of TLS and MQTT for a bulletin, a receipt and the acknowledgment of the update."""


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("restart", [False, True])
def test_a_round_takes_two_messages_and_at_most_1200_bytes_without_the_patch(restart: bool) -> None:
    one_round = [*all_train(SECURE), DeliverAll()]
    with world(SECURE) as made:
        made.run([StartRound(5), DeliverAll(), *one_round, *one_round])
        if restart:
            made.run([SleepDevice(4), WakeDevice(4), DeliverAll()])
        (link,) = made.network.links("d-4")
        link.session.last.clear()
        before = len(made.ledger.history)
        made.run(one_round)
        topics = ["ff1/demo/s-3/d/d-4/dn/receipt", "ff1/demo/s-3/b/bulletin"]
        assert list(link.session.last) == topics
        receipt, bulletin = (each.payload for _, each in made.ledger.history[before:] if each.topic in topics)
        patch = Bulletin.decode(bulletin).patch
        assert patch
        assert len(receipt) + len(bulletin) - len(patch) + _FRAMING <= 1200
        assert made.devices["d-4"].store.models[0].version == 4
