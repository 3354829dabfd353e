"""The step at which a connection fails is named: DNS, proxy, TCP, TLS or WebSocket."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import FleetPki, RunningBroker, free_port
from fleetfed_testing.networks import PROXY_USER, Company, proxy, websocket_front
from fleetfed_testing.waiting import PATIENCE

from fleetfed.shared.mqtt.diagnosis import (
    diagnose,
)


@pytest.mark.long_cases
def test_diagnosis_reports_closed_port_and_unresolvable_host(any_broker: RunningBroker) -> None:
    config = any_broker.config("d-1")
    assert "is the broker running there?" in diagnose(dataclasses.replace(config, port=free_port()))
    assert "cannot resolve" in diagnose(dataclasses.replace(config, host="no-such-host.invalid"))


# PySocks leaves its socket to the garbage collector if an HTTP proxy does not answer with text.
@pytest.mark.long_cases
@pytest.mark.filterwarnings("ignore:unclosed <socks.socksocket:ResourceWarning")
@pytest.mark.parametrize("scheme", ["http", "socks5"])
@pytest.mark.needs("mosquitto")
async def test_diagnosis_through_a_proxy_reports_each_failure_cause(
    company: Company, scheme: str, tmp_path: Path
) -> None:
    (tmp_path / "wrong").write_text("wrong-secret")
    async with proxy(scheme, tmp_path) as (port, _):
        other = "socks5" if scheme == "http" else "http"
        causes: dict[str, dict[str, Any]] = {
            "rejected the username or password": {"proxy_password_file": tmp_path / "wrong"},
            "cannot reach localhost": {"port": free_port()},
            "the scheme (http:// or socks5://": {"proxy": f"{other}://{PROXY_USER}@127.0.0.1:{port}"},
            "the proxy nowhere.invalid:1 cannot be reached": {"proxy": f"{scheme}://u:in-url-secret@nowhere.invalid:1"},
            "The proxy may be intercepting TLS": {"ca": FleetPki(tmp_path / "other").bundle()},
            "does not speak WebSockets": {"websocket": "/mqtt"},
        }
        for cause, settings in causes.items():
            config = company.config(**(company.through(scheme, port) | settings))
            found = await asyncio.to_thread(diagnose, config, timeout=0.5 if "socks5://" in cause else PATIENCE)
            assert cause in found
            assert "secret" not in found + repr(config)
    gc.collect()


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_diagnosis_reports_a_port_forbidden_by_the_proxy(company: Company) -> None:
    async with proxy("http", company.directory, only_port=443) as (port, _):
        found = await asyncio.to_thread(diagnose, company.config(**company.through("http", port)))
    assert f"forbids connections to localhost:{company.port}" in found


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
async def test_diagnosis_reports_wrong_or_missing_websocket_path(company: Company) -> None:
    async with websocket_front(company.broker.pki.server(), company.broker.port) as port:
        assert "HTTP status 404" in await asyncio.to_thread(diagnose, company.config(port=port, websocket="/ws"))
        assert "is a web server" in await asyncio.to_thread(diagnose, company.config(port=port), timeout=1)


@pytest.mark.long
def test_diagnosis_reports_a_required_client_certificate(mosquitto_broker: Callable[..., RunningBroker]) -> None:
    assert "client_certificate = true" in diagnose(mosquitto_broker().config("d-1", client_certificate=False))
