"""A device list that is too long is cut where it is largest."""

from __future__ import annotations

import random

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness

from fleetfed.gateway.members.list_shares import limit_rows
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.devices import DeviceSummary
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.topics import MemberKind
from tests.gateway.members.children import forwarded, send_list


def rows(site: str, count: int, *, label_bytes: int = 0) -> tuple[DeviceSummary, ...]:
    rng = random.Random(site)
    return tuple(
        DeviceSummary(
            id=f"d-{number}", site=site, state=MemberState.LOST, labels={"a": rng.randbytes(label_bytes).hex()}
        )
        for number in range(count)
    )


@pytest.mark.parametrize(
    ("count", "label_bytes"), [(limits.MAX_DEVICES_LISTED_UPSTREAM, 0), (540, 190)], ids=["many rows", "long rows"]
)
async def test_long_device_list_of_one_child_displaces_no_other_device(
    gateway: GatewayHarness, count: int, label_bytes: int
) -> None:
    gateway.present("d-own")
    gateway.present("flood", "honest", kind=MemberKind.GATEWAY)
    send_list(gateway, "flood", rows("flood", count, label_bytes=label_bytes))
    send_list(gateway, "honest", rows("honest", 1000, label_bytes=16))
    _, listed = await forwarded(gateway)
    sites = [device.site for device in listed.devices]
    assert listed.truncated
    assert (sites.count("north"), sites.count("honest")) == (1, 1000)
    assert 0 < sites.count("flood") < count


@pytest.mark.parametrize(("lengths", "kept"), [((9, 1, 9), [4, 1, 5]), ((0, 10), [0, 10]), ((2, 3), [2, 3])])
def test_rows_that_one_part_does_not_use_go_to_the_others(lengths: tuple[int, ...], kept: list[int]) -> None:
    assert [len(part) for part in limit_rows([rows("site", length) for length in lengths], 10)] == kept
