"""Covers a site with a broker of its own that loses its way to the cloud in the middle of a round."""

from __future__ import annotations

import shutil
import tomllib
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.proxies import Proxy
from fleetfed_testing.waiting import eventually

from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import BROKER_ID, LOOPBACK_HOST
from fleetfed.shared import toml_text

SITE_BROKER = "broker-north"


def change(path: Path, **tables: Any) -> None:
    """Put tables in the place of those of the same name in a settings file."""
    path.write_text(toml_text.dumps({**tomllib.loads(path.read_text()), **tables}))


def give_the_site_its_own_broker(fleet: LocalFleet, uplink: int) -> int:
    """Settings for a second broker that north's members use; only the gateway knows the way up, at port ``uplink``."""
    port = layout.free_port()
    cloud = fleet.directory.config(BROKER_ID)
    place = fleet.directory.role(SITE_BROKER)
    place.mkdir()
    (place / "acl").write_bytes((cloud.parent / "acl").read_bytes())
    (place / "broker.toml").write_bytes(cloud.read_bytes())
    change(place / "broker.toml", port=port)
    site = {"host": LOOPBACK_HOST, "port": port, "reconnect_cap": 0.5}
    up = {"site": "_", "broker": {"host": LOOPBACK_HOST, "port": uplink, "reconnect_cap": 0.5}}
    change(fleet.directory.config("g-north"), broker=site, upstream=up)
    for name in fleet.devices:
        change(fleet.directory.config(name), broker=site)
    return port


@pytest.mark.slow
@pytest.mark.smoke
async def test_site_continues_during_an_uplink_outage_and_delivers_afterward(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=2, cohort=2) as fleet:
        fleet.lay_out()
        with Proxy(fleet.port) as uplink:
            give_the_site_its_own_broker(fleet, uplink.port)
            await fleet.start_broker()
            await fleet.start_broker(SITE_BROKER)
            for name in ("coordinator", "g-north", *fleet.devices):
                await fleet.fleet.start_role(name)
            await fleet.connect()
            fleet.hold()
            await fleet.begin()
            for name in fleet.devices:
                await fleet.training(name)

            uplink.target = layout.free_port()  # nobody listens there: the way is cut
            uplink.cut()
            fleet.release()
            for name in fleet.devices:
                await fleet.has_a_receipt(name)  # the site takes updates while the cloud is away
            assert all(not status.history for status in fleet.statuses)

            # The gateway alone refills a broker that has lost everything, so a new device gets the model.
            await fleet.kill(SITE_BROKER)
            await fleet.kill("d-01")
            shutil.rmtree(fleet.directory.role("d-01") / "state")
            await fleet.start_broker(SITE_BROKER)
            await fleet.start_again("d-01")
            await eventually(lambda: fleet.directory.status("d-01").get("model_version") == 1)

            uplink.target = fleet.port
            fact = await fleet.finished()
            assert (fact["outcome"], fact["contributors"]) == ("committed", 2)
            await fleet.held_by_all(2)
