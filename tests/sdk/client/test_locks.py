"""Client ids and turns of processes that share an operator's identity."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import FleetPki

from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.sdk.client.locks import NoFreeSlotError, own_client_id
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.slots import CONNECTION_SLOTS_PER_OPERATOR, slot_names
from fleetfed.shared.trust import x509


@pytest.fixture
def config(tmp_path: Path) -> ConnectionConfig:
    files = FleetPki(tmp_path).client("alice", MemberRole.OPERATOR)
    return ConnectionConfig(host="localhost", client_id="alice", tls=files)


def test_each_client_gets_a_distinct_slot_and_matching_certificate(config: ConnectionConfig) -> None:
    with contextlib.ExitStack() as held:
        taken = [held.enter_context(own_client_id(config)) for _ in range(CONNECTION_SLOTS_PER_OPERATOR)]
        assert {each.client_id for each in taken} == {*slot_names("alice")}
        assert all(each.tls and x509.read(each.tls.cert)[0].name == each.client_id for each in taken)
        with pytest.raises(NoFreeSlotError, match="all 16 connections for alice"):
            held.enter_context(own_client_id(config))
    with own_client_id(config):
        pass


def test_a_killed_process_frees_its_slots(config: ConnectionConfig) -> None:
    assert config.tls is not None
    script = "import fcntl, sys\nfiles = [open(each) for each in sys.argv[1:]]\n"
    script += "[fcntl.flock(each, fcntl.LOCK_EX) for each in files]\nprint(flush=True)\ninput()"
    command = [sys.executable, "-c", script, *map(str, (config.tls.cert.parent / "slots").iterdir())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        with pytest.raises(NoFreeSlotError), own_client_id(config):
            pass
        other.kill()
    with own_client_id(config) as mine:
        assert mine.client_id in slot_names("alice")


@pytest.mark.parametrize("changes", [{"username": "team"}, {"client_certificate": False}, {"tls": None}, {}])
def test_without_slots_the_id_is_random(config: ConnectionConfig, changes: dict[str, Any]) -> None:
    assert config.tls is not None
    config = replace(config, **(changes or {"tls": replace(config.tls, cert=Path("/elsewhere/cert.pem"))}))
    with own_client_id(config) as one, own_client_id(config) as two:
        assert re.fullmatch("alice@[0-9a-f]{8}", one.client_id)
        assert one.client_id != two.client_id
        assert one.tls == config.tls
