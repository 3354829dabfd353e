"""The limits on connections that apply before the TLS handshake."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import socket
import sys
from collections.abc import AsyncIterator

import pytest
from fleetfed_testing.enrollment import EnrollmentHarness, port_of, serving
from fleetfed_testing.networks import accepts, has_ipv6_loopback
from fleetfed_testing.waiting import eventually

from fleetfed.cloud_coordinator.authority.enrollment.listener import client_network
from fleetfed.device.enrollment.enroll import send
from fleetfed.shared.wire.enrollment import Purpose


@contextlib.asynccontextmanager
async def silent_connections(port: int, addresses: list[str]) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Connections from these addresses that never begin their handshake."""
    streams = [await asyncio.open_connection("127.0.0.1", port, local_addr=(each, 0)) for each in addresses]
    try:
        yield [reader for reader, _ in streams]
    finally:
        for _, writer in streams:
            writer.close()


@pytest.mark.long
async def test_connection_without_handshake_is_closed_after_timeout(enrollment: EnrollmentHarness) -> None:
    async with (
        serving(enrollment, seconds=0.1) as (service, _),
        silent_connections(port_of(service), ["127.0.0.1"]) as (reader,),
    ):
        assert await reader.read() == b""


@pytest.mark.long_cases
@pytest.mark.parametrize("has_ipv6", [True, False])
async def test_hub_listens_on_ipv4_and_on_ipv6_if_the_machine_has_it(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch, has_ipv6: bool
) -> None:
    if not has_ipv6:
        monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    elif not has_ipv6_loopback():
        pytest.skip("this machine has no IPv6")
    enrollment.settings = dataclasses.replace(enrollment.settings, host="")
    async with serving(enrollment) as (service, _):
        assert accepts("127.0.0.1", port_of(service))
        assert accepts("::1", port_of(service)) == has_ipv6


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127.0.0.0/8")
@pytest.mark.parametrize(("addresses", "kept"), [(1, 32), (10, 127), (200, 127)])
@pytest.mark.long
async def test_device_enrolls_during_a_flood_of_idle_connections(
    enrollment: EnrollmentHarness, addresses: int, kept: int
) -> None:
    strangers = [f"127.0.1.{1 + number % addresses}" for number in range(200)]
    async with (
        serving(enrollment, seconds=120.0) as (service, url),
        silent_connections(port_of(service), strangers) as readers,
    ):
        request = enrollment.request("d1", enrollment.token(), url=url)
        assert await asyncio.to_thread(send, url, Purpose.ENROLL, request, ca=enrollment.ca)
        await eventually(lambda: sum(not each.at_eof() for each in readers) == kept)
        assert service.status()["rejected"] == {"overloaded": len(strangers) - kept}


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("192.0.2.9", "192.0.2.9"),
        ("::ffff:192.0.2.9", "192.0.2.9"),
        ("2001:db8::1", "2001:db8::/64"),
        ("2001:db8:0:0:7::2%eth0", "2001:db8::/64"),
        ("2001:db8:0:1::1", "2001:db8:0:1::/64"),
    ],
)
def test_addresses_of_one_network_share_a_rate_limit_key(address: str, name: str) -> None:
    assert client_network(address) == name
