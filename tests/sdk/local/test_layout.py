"""The directory of a run: each role can read its settings, and foreign files are left alone."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.permissions import readable_by_others

from fleetfed.broker.config import load_config as load_broker
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.device.config import load as load_device
from fleetfed.gateway.config import load as load_gateway
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses
from fleetfed.sdk.local.layout import FleetDirectory, Settings
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity


def test_generated_config_loads_for_every_role(tmp_path: Path) -> None:
    directory = FleetDirectory(tmp_path / "run")
    directory.prepare()
    tree = topology.build_topology(devices=3, gateways=2, tiers=2)
    keyring = layout.make_keys(directory, tree, now=unix_ms())
    layout.write_broker(directory, keyring)
    (directory.path / "model.tflite").write_bytes(b"x")
    settings = Settings(
        model=directory.path / "model.tflite",
        validation=tmp_path / "validation.npz",
        data={place.id: {"path": "data.npz", "holdout": 0.1} for place in tree.devices},
        rounds={"rounds": 2, "start_when": 3, "training": {"epochs": 2}},
        tables={"clips": {"bits": 4}, "patch": {"bits": 4}},
    )
    layout.write_roles(directory, tree, settings, port=4242)

    assert load_broker(directory.config("broker")).tls is not None
    coordinator = CoordinatorConfig.load(directory.config("coordinator"))
    assert (coordinator.rounds.training.epochs, coordinator.broker.port, coordinator.autostart) == (2, 4242, True)
    assert Identity.load(coordinator.identity, role=Role.COORDINATOR)
    for gateway in tree.gateways:
        read = load_gateway(directory.config(gateway.id))
        assert read.upstream.site == gateway.upstream
        assert Identity.load(read.identity, role=Role.GATEWAY).certificate.site == gateway.site
    for device in tree.devices:
        settings_read = load_device(directory.config(device.id))
        assert settings_read.data.path == directory.role(device.id) / "data.npz"
        assert Identity.load(settings_read.identity, role=Role.DEVICE).certificate.site == device.site
    operator = OperatorConfig.load(directory.path / "operator.toml")
    assert Identity.load(operator.identity, role=Role.OPERATOR).certificate.id == layout.OPERATOR_ID
    directory.release()


async def test_metrics_endpoints_appear_in_configs_and_prometheus_targets(tmp_path: Path) -> None:
    directory = FleetDirectory(tmp_path / "run")
    directory.prepare()
    tree = topology.build_topology(devices=2, gateways=1, tiers=1)
    fleet = FleetProcesses(directory, tree, broker="embedded", metrics=True)
    assert set(fleet.listens) == {"coordinator", "g-north"}
    assert len(set(fleet.listens.values())) == 2
    assert not FleetProcesses(directory, tree, broker="embedded").listens
    layout.make_keys(directory, tree, now=unix_ms())
    (directory.path / "model.tflite").write_bytes(b"x")
    settings = Settings(
        model=directory.path / "model.tflite",
        validation=None,
        data={place.id: {} for place in tree.devices},
        rounds={"rounds": 2},
        listens=fleet.listens,
    )
    layout.write_roles(directory, tree, settings, port=4242)
    assert load_gateway(directory.config("g-north")).monitoring.listen == fleet.listens["g-north"]
    coordinator = CoordinatorConfig.load(directory.config("coordinator"))
    assert coordinator.monitoring.listen == fleet.listens["coordinator"]
    targets = json.loads(layout.write_targets(directory, tree, fleet.listens).read_text())
    assert [each["labels"]["role"] for each in targets] == ["coordinator", "gateway"]
    assert targets[1] == {"targets": [fleet.listens["g-north"]], "labels": {"role": "gateway", "site": "north"}}
    directory.release()


def test_prepare_clears_the_directory_of_an_earlier_demo(tmp_path: Path) -> None:
    for _ in range(2):
        directory = FleetDirectory(tmp_path / "run")
        directory.prepare()
        assert [path.name for path in directory.path.iterdir()] == [".fleetfed-demo"]
        (directory.path / "logs").mkdir()
        (directory.path / "report.json").write_text("{}")
        directory.release()


def test_prepare_rejects_and_preserves_a_non_demo_directory(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    with pytest.raises(ConfigError, match="not from an earlier demo"):
        FleetDirectory(tmp_path).prepare()
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.tex"]


def test_two_runs_do_not_share_a_directory(tmp_path: Path) -> None:
    one, two = FleetDirectory(tmp_path / "run"), FleetDirectory(tmp_path / "run")
    one.prepare()
    (one.path / "keys").mkdir()
    with pytest.raises(ConfigError, match="another fleet"):
        two.prepare()
    assert (one.path / "keys").exists()
    one.release()
    two.prepare()
    two.release()


def test_a_demo_does_not_replace_a_quickstart_fleet_even_without_its_operator_file(tmp_path: Path) -> None:
    directory = FleetDirectory(tmp_path)
    directory.prepare(persistent=True)
    (state := directory.role("coordinator") / "state").mkdir(parents=True)
    directory.release()
    with pytest.raises(ConfigError, match="quickstart"):
        directory.prepare()
    assert state.exists()


@pytest.mark.usefixtures("no_umask")
@pytest.mark.parametrize(("before", "after"), [(None, 0o700), (0o755, 0o700), (0o701, 0o701)])
def test_directory_and_examples_are_private_whatever_the_umask(tmp_path: Path, before: int | None, after: int) -> None:
    directory = FleetDirectory(tmp_path / "run")
    if before is not None:
        directory.path.mkdir(mode=before)
    directory.prepare()
    directory.release()
    Examples.of(np.zeros((2, 3)), np.zeros(2)).save(directory.path / "d-1" / "data.npz")
    assert directory.path.stat().st_mode & 0o777 == after
    assert not list(readable_by_others(directory.path))
