"""Covers members that are two releases behind: they join no round, but get releases, rollbacks and renewals."""

import asyncio
import os
import subprocess
import sys

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.mixed_fleet import GATEWAY, application_file, released_build, restart, start
from fleetfed_testing.releases import UNSUPPORTED_RELEASE
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.messages import Command
from tests.integration.test_too_old import DEVICE, one_round

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

RENEWAL = """
import sys
from pathlib import Path
from fleetfed.device.enrollment.renewal import Renewal

def ask(url, request):
    print(request.hex(), flush=True)
    return bytes.fromhex(input())

Renewal(Path(sys.argv[1]), clock=lambda: int(sys.argv[2]), on_renewed=lambda _: None, ask=ask).step()
"""


@pytest.fixture(scope="module")
def unsupported(tmp_path_factory):
    return released_build(UNSUPPORTED_RELEASE, tmp_path_factory.mktemp("unsupported"))


async def wait_for_row(fleet, name, condition):
    """Wait until a member's row in the operators' list meets a condition."""
    command, key = (Command.FLEET_LIST, "gateways") if name == GATEWAY else (Command.FLEET_DEVICES, "devices")
    async with asyncio.timeout(PATIENCE):
        while True:
            if any(row["id"] == name and condition(row) for row in (await fleet.ask(command))[key]):
                return
            await asyncio.sleep(0.3)


@pytest.mark.parametrize(("old", "gateway"), [(DEVICE, "today"), (DEVICE, "previous"), (GATEWAY, "today")])
async def test_member_joins_no_round_and_follows_releases_until_it_is_upgraded(
    tmp_path, builds, unsupported, old, gateway
):
    today = builds["today"]
    async with prepared(tmp_path, devices=3, cohort=2, rounds={"quorum_fraction": 1.0}) as fleet:
        await start(fleet, today, {GATEWAY: builds[gateway]})
        await fleet.ask(Command.RELEASE_HOLD)
        for _ in range(2):
            assert (await one_round(fleet))["contributors"] == 3
        await restart(fleet, unsupported, old)
        await wait_for_row(fleet, old, lambda row: "too_old" in str(row.get("notes")))
        if old == DEVICE:
            assert (await one_round(fleet, start_when=2))["contributors"] == 2
        else:
            await fleet.begin(1)
            status = await fleet.until(lambda status: bool(status.waiting_for))
            assert status.round == 2
            await fleet.ask(Command.ROUND_PAUSE)

        files = {}
        for version in (2, 3):
            await fleet.ask(Command.RELEASE_PROMOTE, version=version)
            files[version] = await application_file(fleet, version)
        await today.operate(fleet, "release", "rollback")
        assert await application_file(fleet, 2) == files[2] != files[3]

        trusted = fleet.directory.status(DEVICE)["trust"]["versions"]
        await today.run("keys", "renew-metadata", "targets", "--keys", fleet.directory.keys)
        await today.run("keys", "publish", "--keys", fleet.directory.keys, "--config", fleet.directory.operator)
        await eventually(lambda: fleet.directory.status(DEVICE)["trust"]["versions"]["targets"] > trusted["targets"])

        await restart(fleet, builds["previous"], old)
        await wait_for_row(fleet, old, lambda row: row["state"] == "ready" and "too_old" not in str(row.get("notes")))
        assert (await one_round(fleet, start_when=3))["contributors"] == 3


def test_todays_hub_renews_the_certificate_of_an_unsupported_device(tmp_path, unsupported):
    hub = EnrollmentHarness(tmp_path)
    hub.enroll("d1", url="https://localhost:1")
    later = NOW + 20 * DAY_MS
    command = [sys.executable, "-P", "-c", RENEWAL, hub.path / "d1", str(later)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=os.environ | unsupported.environment, **pipes) as device:
        answer = hub.enroller.answer(bytes.fromhex(device.stdout.readline()), now=later)
        device.communicate(f"{answer.hex()}\n", timeout=PATIENCE)
    hub.enroller.close()
    assert Identity.load(hub.path / "d1").certificate.not_after == later + 30 * DAY_MS
