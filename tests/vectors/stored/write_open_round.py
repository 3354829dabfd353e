"""A fleet that was stopped in its second secure DP round. One of its two devices has sent its update."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import asdict

from fleetfed_testing.local_fleet import running

from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore, Token
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import write_backup
from fleetfed.device.participation import consent
from fleetfed.device.serving.examples import Examples
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.invitation import Invitation
from fleetfed.shared.wire.admission import Grant


async def _train(directory):
    privacy = {"noise_multiplier": 40.0, "participations": 9, "clip": 1.0, "epsilon": 8.0}
    rounds = {"privacy": privacy, "deadline": 3600, "expires": 7200}
    async with running(directory, devices=2, cohort=2, rounds=rounds) as fleet:
        await fleet.begin(1)
        first = await fleet.finished(1)
        sha256 = await fleet.held_by_all(2)
        fleet.hold("d-02")
        await fleet.begin(1)
        await fleet.until(lambda status: (status.round, status.accepted) == (2, 1))
        await fleet.training("d-02")
    return {"epsilon": first["epsilon"], "sha256": sha256}


def _add_other_files(directory):
    now = unix_ms()
    write_backup(CoordinatorConfig.load(directory / "coordinator/coordinator.toml"), directory / "backup.tar", now=now)
    Examples(directory / "examples").add([1.0, 2.0], 1)
    consent.resume(directory / "consent.json", now=now)
    invitation = Invitation(fleet="demo", ca=bytes(16), expires=now, hub="https://hub", token="secret", root=bytes(16))
    (directory / "invitation").write_text(invitation.to_text())
    grant = Grant(number=1, key=bytes(32), site="north", owner="plant", signature=bytes(64))
    with closing(EnrollmentStore(directory / "hub.db")) as hub:
        hub.add(Token(**asdict(grant), spent_rounds=None, created=now, expires=now, trust=""))


def write(directory):
    facts = asyncio.run(_train(directory))
    _add_other_files(directory)
    return facts
