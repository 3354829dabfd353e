"""What a client says when it cannot connect."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from fleetfed_testing.brokers import FleetPki, RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.waiting import eventually

from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.diagnosis import (
    ConnectionFailureLog,
    diagnose,
    expiry_warning,
    find_local_problem,
)
from fleetfed.shared.mqtt.reasons import ReasonCode
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.trust.x509 import ValidityPeriod


def test_expired_certificate_diagnosis_reports_expiry_and_current_time(fleet_pki: FleetPki, tmp_path: Path) -> None:
    made = unix_ms() - 3 * DAY_MS
    files = fleet_pki.authority.issue("d-old", MemberRole.DEVICE, tmp_path, now=made, days=1)
    config = ConnectionConfig(host="localhost", client_id="d-old", tls=files)
    assert find_local_problem(config, now=unix_ms() - int(2.5 * DAY_MS)) == ""
    problem = find_local_problem(config, now=unix_ms())
    assert "the TLS certificate of d-old" in problem
    assert problem.count("UTC") == 2
    assert "renew it" in problem
    assert "set the clock" in find_local_problem(config, now=0)
    assert find_local_problem(dataclasses.replace(config, client_certificate=False), now=unix_ms()) == ""


@pytest.mark.long_cases
async def test_client_with_expired_certificate_reports_the_cause_and_warns_once(
    any_broker: RunningBroker, peer: MakePeer, fleet_pki: FleetPki, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    made = unix_ms() - 3 * DAY_MS
    files = fleet_pki.authority.issue("d-1", MemberRole.DEVICE, tmp_path, now=made, days=1)
    one = await peer(dataclasses.replace(any_broker.config("d-1"), tls=files), connected=False)
    await eventually(lambda: "cannot connect" in caplog.text)
    assert "the TLS certificate of d-1" in one.session.trouble.cause
    warnings = [each for each in caplog.records if "cannot connect" in each.message and each.levelno == logging.WARNING]
    assert len(warnings) == 1


@pytest.mark.long_cases
@pytest.mark.parametrize("kind", ["embedded", "mosquitto"])
async def test_client_that_is_revoked_while_connected_names_the_cause_and_the_remedy(
    kind: str, request: pytest.FixtureRequest, peer: MakePeer, fleet_pki: FleetPki, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, crl = f"d-stolen-{kind}", fleet_pki.authority.crl(BrokerPort.SITE)
    if kind == "embedded":
        monkeypatch.setattr("fleetfed.shared.mqtt.tls.TlsFiles", partial(TlsFiles, crl=crl))
    settings = {"extra": f"crlfile {crl}"} if kind == "mosquitto" else {}
    broker = request.getfixturevalue(f"{kind}_broker")(**settings)
    one = await peer(broker.config(name))
    fleet_pki.authority.revoke(name, now=unix_ms())
    fleet_pki.authority.write_crl(now=unix_ms())
    await asyncio.to_thread(broker.restart)
    await eventually(lambda: "revoked" in one.session.trouble.cause)
    assert "fleetfed join --replace" in one.session.trouble.cause


@pytest.mark.long
def test_certificate_of_an_unknown_authority_suggests_a_replaced_hub(
    mosquitto_broker: Callable[..., RunningBroker], tmp_path: Path
) -> None:
    config = mosquitto_broker().config("d-1")
    assert config.tls is not None
    files = dataclasses.replace(FleetPki(tmp_path / "old", "earlier").client("d-1"), ca=config.tls.ca)
    assert "unknown ca. If the hub was replaced" in diagnose(dataclasses.replace(config, tls=files))


def test_a_local_cause_is_dropped_once_it_has_gone(fleet_pki: FleetPki, tmp_path: Path) -> None:
    files = fleet_pki.authority.issue("d-2", MemberRole.DEVICE, tmp_path, now=unix_ms(), days=1)
    config, trouble = ConnectionConfig(host="localhost", client_id="d-2", tls=files), ConnectionFailureLog()
    away = files.key.rename(tmp_path / "away")
    trouble.failed(config, "connection refused", probe=False)
    assert files.key.name in trouble.cause
    away.rename(files.key)
    trouble.failed(config, "connection refused", probe=False)
    assert trouble.cause == "connection refused"


@pytest.mark.long_cases
async def test_session_takeover_reports_duplicate_identity_and_delays_reconnect(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    one = await peer(any_broker.config("d-1"))
    two = await peer(any_broker.config("d-1"))
    await one.until(lambda: one.losses)
    if one.losses == ["the broker closed the connection"]:
        pytest.skip("this broker does not say that a session was taken over; see the test of hints")
    assert "another process uses the identity d-1" in one.session.trouble.cause, one.losses
    assert two.session.connected
    # It leaves the connection to the other for seconds.
    assert not one.session.connected


def test_repeated_short_connections_suggest_a_duplicate_identity() -> None:
    trouble = ConnectionFailureLog()
    config = ConnectionConfig(host="localhost", client_id="d-1", tls=None)
    for _ in range(3):
        assert not trouble.lost(config, duration_seconds=0.5, code=None)
    assert trouble.cause == ""
    assert not trouble.lost(config, duration_seconds=0.5, code=None)
    assert "may be using the identity d-1" in trouble.cause
    assert trouble.lost(config, duration_seconds=500.0, code=ReasonCode.SESSION_TAKEN_OVER)


def test_certificate_expiry_warning_starts_60_days_before_expiry() -> None:
    long, short = ValidityPeriod("g-north", 0, 730 * DAY_MS), ValidityPeriod("d-07", 0, 30 * DAY_MS)
    assert expiry_warning("certificate", long, now=669 * DAY_MS) == ""
    assert "expires in 60 days" in expiry_warning("certificate", long, now=670 * DAY_MS)
    # Devices renew after half of their 30 days, or a little later.
    assert expiry_warning("certificate", short, now=19 * DAY_MS) == ""
    assert "expired on" in expiry_warning("certificate", short, now=31 * DAY_MS)
