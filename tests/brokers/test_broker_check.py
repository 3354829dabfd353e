"""Covers `fleetfed broker check` on RabbitMQ, which denies access in other ways than Mosquitto."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import Engine, running

from fleetfed.broker.check.findings import Result
from fleetfed.broker.check.run import check_broker
from fleetfed.broker.check.target import open_targets

pytestmark = pytest.mark.slow


async def test_broker_check_passes_with_the_rendered_permissions(tmp_path: Path, engine: Engine) -> None:
    stopped = ("g-north", "d-01")
    async with running(tmp_path, devices=1, engine=engine, without=stopped) as fleet:
        for name in stopped:
            with open_targets(fleet.directory.config(name), take_over=False) as (target,):
                found = await check_broker(target, timeout=5)
            assert not [each for each in found if each.result is Result.FAILED]
            passed = {each.check for each in found if each.result is Result.PASSED}
            assert passed >= {"persistent sessions", "subscriptions", *(["wills", "retained size"] * target.serves)}
