"""Pytest fixtures around `fleetfed_testing.brokers`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from fleetfed.shared.mqtt import reconnect
from fleetfed_testing.brokers import Embedded, FleetPki, Mosquitto, RunningBroker
from fleetfed_testing.managed_broker import Enforced, ManagedBroker
from fleetfed_testing.programs import require

StartBroker = Callable[..., Any]

_KINDS = [pytest.param("mosquitto", marks=pytest.mark.needs("mosquitto")), "embedded"]


@pytest.fixture(scope="session")
def fleet_pki(tmp_path_factory: pytest.TempPathFactory) -> FleetPki:
    """One fleet's certificates for the whole run."""
    return FleetPki(tmp_path_factory.mktemp("pki"))


@pytest.fixture
def mosquitto_broker(tmp_path: Path, fleet_pki: FleetPki) -> Iterator[Callable[..., Mosquitto]]:
    """Starts Mosquitto: ``mosquitto_broker(tls=True, acl=None, extra="")``; as often as called."""
    require("mosquitto")
    with ExitStack() as stack:

        def start(**settings: Any) -> Mosquitto:
            directory = tmp_path / f"mosquitto-{len(list(tmp_path.glob('mosquitto-*')))}"
            broker = Mosquitto(directory, fleet_pki, **settings)
            stack.callback(broker.stop)
            return broker

        yield start


@pytest.fixture
def managed_broker(mosquitto_broker: Callable[..., Mosquitto]) -> Iterator[ManagedBroker]:
    """A stand-in for a managed broker that does not listen yet, and enforces nothing yet."""
    with closing(ManagedBroker(mosquitto_broker(tls=False).port, Enforced())) as broker:
        yield broker


@pytest.fixture
def embedded_broker(tmp_path: Path, fleet_pki: FleetPki) -> Iterator[Callable[..., Embedded]]:
    """Starts the embedded broker: ``embedded_broker(tls=True, acl=None, limits=...)``; as often as called."""
    with ExitStack() as stack:

        def start(**settings: Any) -> Embedded:
            directory = tmp_path / f"embedded-{len(list(tmp_path.glob('embedded-*')))}"
            broker = Embedded(directory, fleet_pki, **settings)
            stack.callback(broker.stop)
            return broker

        yield start


@pytest.fixture(params=_KINDS)
def start_any_broker(request: pytest.FixtureRequest) -> StartBroker:
    """`mosquitto_broker`, then `embedded_broker`; ``tls`` and ``acl`` work for both."""
    start: StartBroker = request.getfixturevalue(f"{request.param}_broker")
    return start


@pytest.fixture
def miss_once(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Topics whose next delivery the embedded broker skips, as a cluster may. A skipped topic leaves the set."""
    from fleetfed.broker.embedded.session import Session

    topics: set[str] = set()
    deliver = Session.deliver

    def deliver_or_skip(session: Session, message: Any) -> None:
        if message.topic in topics:
            topics.remove(message.topic)
        else:
            deliver(session, message)

    monkeypatch.setattr(Session, "deliver", deliver_or_skip)
    return topics


@pytest.fixture
def any_broker(start_any_broker: StartBroker) -> RunningBroker:
    """A broker with mutual TLS that allows everything, once as Mosquitto and once as the embedded one."""
    broker: RunningBroker = start_any_broker()
    return broker


@pytest.fixture
def any_plain_broker(start_any_broker: StartBroker) -> RunningBroker:
    """The same without TLS."""
    broker: RunningBroker = start_any_broker(tls=False)
    return broker


@pytest.fixture(autouse=True)
def mqtt_versions_forgotten() -> Iterator[None]:
    """What one test learned about the broker on a port must not reach the next test."""
    reconnect._only_v311.clear()
    yield
    reconnect._only_v311.clear()


@pytest.fixture(autouse=True)
def logging_restored() -> Iterator[None]:
    """A program that a test runs in its own process sets up logging; the next test must not find it so."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


@pytest.fixture
def mlflow_uri(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """An empty MLflow store on SQLite. Its artifacts go to the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    return f"sqlite:///{tmp_path}/mlflow.db"
