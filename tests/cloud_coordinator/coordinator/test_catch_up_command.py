"""A catch-up applies what the operator specifies, opens no round, and stops."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import write_model
from fleetfed_testing.trust_repository import save_online_keys

from fleetfed.cloud_coordinator.coordinator.catch_up_command import CatchUpOnce, CatchUpOverrides
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.runtime import run_coordinator
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.trust.certificates import Role


@pytest.fixture
def config(tmp_path: Path, embedded_broker: Callable[..., Embedded]) -> CoordinatorConfig:
    """The configuration of a coordinator with an empty database."""
    SignedFleet(predictable=True).identity("coordinator", Role.COORDINATOR, "_").save(tmp_path / "identity")
    save_online_keys(tmp_path / "identity")
    broker = Endpoint(host="127.0.0.1", port=embedded_broker(tls=False).port, tls=False)
    return CoordinatorConfig(identity=tmp_path / "identity", state=tmp_path / "state", broker=broker, autostart=True)


async def test_catch_up_adopts_the_given_model_version_and_round(config: CoordinatorConfig, tmp_path: Path) -> None:
    model = write_model(tmp_path / "fleet", seed=2)
    once = CatchUpOnce(config, overrides={"": CatchUpOverrides(7, 12, model)}, wait=0)
    await once.run()
    latest, machine = once.coordinator.versions.recent[0], once.coordinator.machine
    assert latest.version > 7
    assert latest.sha256 == hashlib.sha256(model.read_bytes()).digest()
    assert (machine.last_round, machine.state) == (12, State.PAUSED)


async def test_a_model_that_the_policy_forbids_skips_no_round(config: CoordinatorConfig, tmp_path: Path) -> None:
    await CatchUpOnce(config, overrides={"": CatchUpOverrides(7, 12, write_model(tmp_path / "fleet"))}, wait=0).run()
    other = write_model(tmp_path / "other", width=8)
    once = CatchUpOnce(config, overrides={"": CatchUpOverrides(9, 20, other)}, wait=0)
    with pytest.raises(ExceptionGroup) as raised:
        await once.run()
    assert raised.group_contains(ConfigError, match="does not allow the architecture")
    assert once.coordinator.machine.last_round == 12


def test_a_version_without_any_model_is_rejected(config: CoordinatorConfig) -> None:
    with pytest.raises(ConfigError, match="--model"):
        run_coordinator(config, lambda: CatchUpOnce(config, overrides={"": CatchUpOverrides(7)}, wait=0))
