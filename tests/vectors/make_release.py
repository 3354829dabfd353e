"""Write this version's fixtures to ``releases/VERSION``. Every later version must read them (``test_releases.py``).

``fleet.tar.xz`` has the directories of real processes that were stopped in their second secure DP round. One of the
two devices has sent its update. The keys in it belong to no real fleet.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tarfile
import tempfile
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from fleetfed_testing.local_fleet import running

from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore, Token
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import write_backup
from fleetfed.device.participation import consent
from fleetfed.device.serving.examples import Examples
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.invitation import Invitation
from fleetfed.shared.version import VERSION
from fleetfed.shared.wire.admission import Grant
from tests.vectors import make_formats, make_wire

_LEFT_OUT = {"logs", "broker.toml", "operator.toml"}
"""These have paths of the machine that wrote them."""


async def _train(directory: Path) -> None:
    privacy = {"noise_multiplier": 40.0, "participations": 9, "clip": 1.0, "epsilon": 8.0}
    rounds = {"privacy": privacy, "deadline": 3600, "expires": 7200}
    async with running(directory, devices=2, cohort=2, rounds=rounds) as fleet:
        await fleet.begin(1)
        first = await fleet.finished(1)
        sha256 = await fleet.held_by_all(2)
        fleet.hold("d-02")
        await fleet.begin(1)
        await fleet.until(lambda status: (status.round, status.accepted) == (2, 1))
    facts = {"now": unix_ms(), "epsilon": first["epsilon"], "sha256": sha256}
    (directory / "facts.json").write_text(json.dumps(facts))


def _add_other_files(directory: Path) -> None:
    config, now = directory / "coordinator" / "coordinator.toml", unix_ms()
    config.write_text(config.read_text().replace(str(directory), ".."))
    write_backup(CoordinatorConfig.load(config), directory / "backup.tar", now=now)
    Examples(directory / "examples").add([1.0, 2.0], 1)
    consent.resume(directory / "consent.json", now=now)
    invitation = Invitation(fleet="demo", ca=bytes(16), expires=now, hub="https://hub", token="secret", root=bytes(16))
    (directory / "invitation").write_text(invitation.to_text())
    grant = Grant(number=1, key=bytes(32), site="north", owner="plant", signature=bytes(64))
    with closing(EnrollmentStore(directory / "hub.db")) as hub:
        hub.add(Token(**asdict(grant), spent_rounds=None, created=now, expires=now, trust=""))


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name in _LEFT_OUT else member


def main() -> None:
    target = make_formats.RELEASES / VERSION
    if target.exists() and make_formats.is_released(VERSION):
        sys.exit(f"{VERSION} is released, so its fixtures are final. Raise VERSION in shared/version.py")
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch).resolve() / "fleet"
        asyncio.run(_train(directory))
        _add_other_files(directory)
        target.mkdir(parents=True, exist_ok=True)
        with tarfile.open(target / "fleet.tar.xz", "w:xz") as archive:
            archive.add(directory, ".", filter=_anonymous)
    (target / "wire.json").write_text(json.dumps(make_wire.make(), indent=1) + "\n")
    (target / "formats.txt").write_text("\n".join((*make_formats.describe(), "")))


if __name__ == "__main__":
    main()
