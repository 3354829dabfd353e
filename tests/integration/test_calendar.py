"""Covers a fleet of real processes through the years, with libfaketime. Nobody touches an enrolled device."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.command_line import run_module
from fleetfed_testing.enrollment import create_service
from fleetfed_testing.enrollment_process import Enrollment
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.trust.identity import Identity

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.needs("faketime")]

STALE, REVOKED = ("d-01", "d-03"), "d-06"
"""Devices whose clocks stay at day 0, one enrolled and one not, and an enrolled device that is revoked on day 0."""


async def fleetfed(line: str, *, code: int = 0) -> str:
    return await run_module("cli", *line.split(), code=code)


async def ask(line: str) -> Any:
    return json.loads(await fleetfed(f"{line} --config operator.toml --timeout {PATIENCE} --json"))


class Calendar:
    """A fleet with an enrollment service, which is restarted at each date."""

    def __init__(self, fleet: LocalFleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.service, self._patch = fleet, Enrollment(fleet), patch

    async def found(self, settings: str = "") -> None:
        """Enroll three devices with these settings of the service, and revoke one of them."""
        self.service.set_up()
        path = self.service.directory / "enroll.toml"
        path.write_text(settings + path.read_text())
        await self.service.start()
        for name in ("d-01", "d-02", REVOKED):
            last = await self.service.enroll(name)
        await self.fleet.start_broker()
        await self.fleet.start_again(COORDINATOR_ID)
        await ask("round status")
        await fleetfed(f"revoke {last}")

    async def go_to(self, day: int) -> None:
        """Stop everything, and set the date for all processes that start from now on."""
        await self.fleet.fleet.stop()
        await self.fleet.fleet.supervisor.stop()
        self._patch.setenv("FAKETIME", f"+{day}d")

    async def start(self) -> None:
        await self.service.start()
        await self.fleet.start_broker()
        for name in (COORDINATOR_ID, "g-north", *self.fleet.devices):
            with pytest.MonkeyPatch.context() as patch:
                if name in STALE:
                    patch.setenv("FAKETIME", "+0d")
                await self.fleet.start_again(name)

    async def follow_advice(self) -> list[str]:
        """Run the commands that `round status` prints, and those that they print; return the former."""
        status = await ask("round status")
        warnings = " ".join(status["warnings"] + status["trust"]["warnings"])
        advice = sorted(set(re.findall(r"`fleetfed (keys [^`]+)`", warnings)))
        for line in advice:
            for following in re.findall(r": fleetfed (.+)", await fleetfed(line)):
                await fleetfed(following)
        return advice

    async def make_a_version(self) -> None:
        """Check that a round counts all five members, and that the broker rejects the revoked device."""
        status, version = self.fleet.directory.status, (await ask("round start --rounds 1"))["version"]
        await eventually(lambda: status(COORDINATOR_ID).get("model_version", 0) > version)
        assert (await ask("round status"))["history"][-1]["contributors"] == 5
        assert ": connected to" not in (self.fleet.directory.logs / f"{REVOKED}.log").read_text()

    async def reissue(self, name: str, options: str) -> None:
        """Replace an identity in the key directory, which is where its process reads it."""
        await fleetfed(f"revoke {name}")
        shutil.rmtree(f"keys/identities/{name}")
        await fleetfed(f"keys issue {name} {options}")


@pytest.fixture
def faketime(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preload libfaketime. With version 0.9.10, `time.sleep` fails, so a device may log errno 22 when it stops."""
    library = subprocess.check_output([require("faketime"), "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True)
    monkeypatch.setenv("LD_PRELOAD", library.strip())
    monkeypatch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
    monkeypatch.setenv("NO_FAKE_STAT", "1")


@pytest.fixture
async def calendar(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, faketime: None) -> AsyncIterator[Calendar]:
    monkeypatch.chdir(tmp_path)
    async with prepared(tmp_path, devices=6, rounds={"start_when": 5}) as fleet:
        yield Calendar(fleet, monkeypatch)


async def test_default_fleet_makes_versions_for_2000_days_with_only_the_printed_commands(calendar: Calendar) -> None:
    await calendar.found()
    # On day 2,000, the trust metadata has long expired.
    for day, advice in {
        100: [],
        400: ["keys renew-metadata"],
        800: ["keys renew-metadata"],
        2000: ["keys renew-metadata"],
    }.items():
        await calendar.go_to(day)
        await calendar.start()
        assert await calendar.follow_advice() == advice
        await calendar.make_a_version()
        await fleetfed("keys status --config operator.toml")


async def test_members_with_limited_certificates_keep_their_ids_after_the_limit(calendar: Calendar) -> None:
    await calendar.found("days = 30\n")
    await calendar.reissue("g-north", "--role gateway --site north --valid-for 150d")
    await calendar.reissue(BROKER_ID, "--role broker --host 127.0.0.1 --valid-for 150d")
    await fleetfed("keys publish")
    for day, advice in {100: ["keys renew-certificates broker", "keys renew-certificates g-north"], 170: []}.items():
        await calendar.go_to(day)
        await calendar.start()
        await calendar.make_a_version()
        assert await calendar.follow_advice() == advice
    entries = json.loads(await fleetfed("audit enroll/enroll.toml keys/audit.jsonl --json"))["entries"]
    logged = [entry["what"] for entry in entries]
    assert (logged.count("device.renew"), logged.count("keys.extend")) == (4, 2)


async def test_replacing_the_enrollment_services_key_and_then_its_state_cuts_nobody_off(calendar: Calendar) -> None:
    await calendar.found()
    await calendar.go_to(100)
    await fleetfed("keys issue e-2 --role enroller --host localhost")
    shutil.copytree("keys/identities/e-2", "enroll/identity", dirs_exist_ok=True)
    await calendar.start()
    await ask("round status")
    await fleetfed("revoke enroller")
    await fleetfed("keys publish")
    successor = Identity.load(Path("enroll/identity")).key.public
    await eventually(lambda: all(successor.hex() in Path(n, n, "fleet.toml").read_text() for n in ("d-01", "d-02")))
    await calendar.make_a_version()

    await calendar.go_to(200)
    await fleetfed("keys add-ca e-2 --chain enroll/broker/current/ca.pem --crl enroll/broker/current/crl.pem")
    shutil.move("enroll", "lost")
    await fleetfed("keys issue e-3 --role enroller --host localhost")
    create_service(Keyring.load(Path("keys")), "e-3", Path("enroll"))
    shutil.copy("lost/enroll.toml", "enroll")
    await calendar.start()
    await calendar.make_a_version()
