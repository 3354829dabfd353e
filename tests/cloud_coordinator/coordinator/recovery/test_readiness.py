"""Covers a standby's check of the broker. `tests/integration/test_standby.py` covers the storage."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.brokers import FleetPki, RunningBroker
from fleetfed_testing.fixtures import StartBroker
from fleetfed_testing.networks import company_broker
from fleetfed_testing.waiting import PATIENCE

from fleetfed.broker.check.client import Client
from fleetfed.cloud_coordinator.coordinator.recovery.readiness import check_broker
from fleetfed.shared.errors import ConfigError


@pytest.mark.long
@pytest.mark.parametrize("tls", [True, False])
async def test_the_check_leaves_the_active_coordinator_connected(start_any_broker: StartBroker, tls: bool) -> None:
    active = Client(start_any_broker(tls=tls).config("coordinator"), timeout=PATIENCE)
    async with active.connected():
        await asyncio.to_thread(check_broker, active.config)
        assert await active.publish("topic", b"still here") is None


@pytest.mark.long_cases
def test_a_certificate_that_the_broker_rejects_fails_the_check(
    any_broker: RunningBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{check_broker.__module__}._CERTIFICATE_REJECTION_WAIT_SECONDS", PATIENCE)
    foreign = replace(FleetPki(tmp_path / "other").client("coordinator"), ca=any_broker.pki.bundle())
    with pytest.raises(ConfigError, match="cannot log in"):
        check_broker(any_broker.config("coordinator", tls=foreign))


@pytest.mark.needs("mosquitto")
def test_a_wrong_password_fails_the_check(tmp_path: Path, fleet_pki: FleetPki) -> None:
    with company_broker(tmp_path, fleet_pki) as company:
        check_broker(company.config())
        (tmp_path / "token").write_text("wrong")
        with pytest.raises(ConfigError, match=r"cannot log in.*password"):
            check_broker(company.config())
