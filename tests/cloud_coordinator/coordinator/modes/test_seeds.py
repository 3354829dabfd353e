"""An update counts only if its seed opens for the coordinator and is new."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from fleetfed_testing.open_round import NORTH, members, reasons

from fleetfed.shared.secure.box import Recipient, seal
from fleetfed.shared.wire.envelope import Digest


@pytest.mark.long
async def test_seed_sealed_for_the_wrong_recipient_is_excluded(opened: Any) -> None:
    round_ = await opened()

    def misaddressed(bound: Digest, boxes: tuple[bytes, ...]) -> tuple[bytes, ...]:
        return boxes[0], seal(bytes(32), Recipient.GATEWAY, bound, round_.plan.secure.seal_key)

    headers = [round_.update("n0", change=misaddressed).message.header.encode(), *round_.headers(*NORTH[1:])]
    assert reasons(await round_.propose(round_.north, headers)) == {"bad_box": 1}


def same_seed(round_: Any) -> Callable[[Digest, tuple[bytes, ...]], tuple[bytes, ...]]:
    def change(bound: Digest, boxes: tuple[bytes, ...]) -> tuple[bytes, ...]:
        return boxes[0], seal(b"s" * 32, Recipient.COORDINATOR, bound, round_.plan.secure.seal_key)

    return change


async def test_second_update_with_the_same_seed_is_excluded(opened: Any) -> None:
    round_ = await opened()
    headers = [round_.update(device, change=same_seed(round_)).message.header.encode() for device in NORTH[:2]]
    commit = await round_.propose(round_.north, headers + round_.headers(*NORTH[2:]))
    assert (members(commit), reasons(commit)) == (9, {"reused_seed": 1})


@pytest.mark.long_cases
@pytest.mark.parametrize("restart", [False, True])
async def test_seed_reuse_is_detected_across_gateways_and_restarts(opened: Any, restart: bool) -> None:
    round_ = await opened()
    for gateway, device in ((round_.north, "n0"), (round_.south, "s0")):
        others = [other for other in gateway.devices if other != device]
        headers = [round_.update(device, change=same_seed(round_)).message.header.encode(), *round_.headers(*others)]
        commit = await round_.propose(gateway, headers)
        if restart:
            await round_.world.restart()
    assert reasons(commit) == {"reused_seed": 1}
