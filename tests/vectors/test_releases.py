"""Covers the messages of every release, and its fleet that was stopped in a secure DP round."""

from __future__ import annotations

import json
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime
from fleetfed.device import config as device_config
from fleetfed.device.participation import consent
from fleetfed.device.storage.store import DeviceStore
from fleetfed.gateway.config import GatewayConfig
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared import config
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.system.state_directory import check_format
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.invitation import parse_invitation
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import open_body, parse_header
from tests.vectors import make_wire
from tests.vectors.stored import archive, catalog
from tests.vectors.stored.contents import contents


@pytest.fixture(params=catalog.stored("fleet"))
def facts(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Unpack the fleet, and set the clock to when it stopped."""
    found = archive.unpack(catalog.path_of(request.param), tmp_path)
    monkeypatch.setattr(time, "time_ns", lambda: found["now"] * 10**6)
    return found


@pytest.mark.parametrize("release", sorted(each.name for each in catalog.RELEASES.iterdir() if each.is_dir()))
def test_released_messages_verify_and_encode_to_the_same_bytes(release: str) -> None:
    vectors = json.loads((catalog.RELEASES / release / "wire.json").read_text())
    verifier = Verifier("vectors", bytes.fromhex(vectors["authority"]))
    for name, text in vectors["messages"].items():
        (kind, _, example), message = make_wire.EXAMPLES[name], bytes.fromhex(text)
        header = parse_header(message)
        verifier.header(header, kind=kind, now=header.fields.issued_at)
        body = open_body(header.fields, message[header.size :])
        if not isinstance(example, bytes):
            assert codec.encode(codec.decode(type(example), body, limit=len(body))) == body, name


@pytest.mark.long_cases
@pytest.mark.parametrize("source", ["state", "backup"])
async def test_released_coordinator_keeps_history_audit_log_and_privacy_account(
    tmp_path: Path, facts: dict[str, Any], source: str
) -> None:
    settings = CoordinatorConfig.load(tmp_path / "coordinator" / "coordinator.toml")
    if source == "backup":
        settings.state.rename(tmp_path / "lost")
        restore_backup(settings, tmp_path / "backup.tar", now=facts["now"])
    check_format(settings.state, replaceable=None)
    runtime = Runtime(settings)
    try:
        coordinator, store = runtime.coordinator, runtime.coordinator.context.store
        second, first = store.rounds(limit=9)
        assert (first.version, first.privacy_cost["epsilon"]) == (2, facts["epsilon"])
        assert (second.outcome, bool(coordinator.machine.round)) == (
            ("", True) if source == "state" else ("lost", False)
        )
        assert store.versions(limit=9)[0].sha256.hex() == facts["sha256"]
        assert [each.rounds for each in coordinator.privacy.account().segments] == [2]
    finally:
        await runtime.close()
    log = read_log(settings.state / LOG_FILE_NAME)
    assert not log.problem
    assert [entry.what for entry in log.entries[:3]] == ["log.begin", "round.start", "round.start"]


@pytest.mark.long_cases
async def test_released_gateway_resumes_its_secure_round(tmp_path: Path, facts: dict[str, Any]) -> None:
    settings = config.load(GatewayConfig, tmp_path / "g-north" / "gateway.toml")
    check_format(settings.state, replaceable=None)
    gateway = Gateway(settings, Identity.load(settings.identity))
    await gateway.close()
    assert gateway.machine.round is not None
    assert list(gateway.machine.round.record.accepted) == ["d-01"]
    assert gateway.status()["model_sha256"] == facts["sha256"]


@pytest.mark.long_cases
def test_released_device_keeps_model_trust_answer_and_ledger(tmp_path: Path, facts: dict[str, Any]) -> None:
    settings = device_config.load(tmp_path / "d-01" / "device.toml")
    identity = Identity.load(settings.identity)
    with closing(DeviceStore(settings.state)) as store:
        model, answer = store.models[0], store.durable_state().answer
        store.card(model).check_file(store.model_path(model).read_bytes())
        assert (model.sha256.hex(), answer and answer.round, store.ledger.spent) == (facts["sha256"], 2, 2)
    verifier = identity.verifier()
    assert not TrustStore(settings.state / "trust.bin", identity, verifier).status(facts["now"])["stale"]
    assert (verifier.policy.minimum_cohort, verifier.too_old) == (2, "")
    assert not consent.pause_reason(tmp_path / "consent.json", required=True, now=facts["now"])
    found = contents(tmp_path)
    examples, ledger = found["examples"]["examples/examples.db"], found["ledgers"]["d-01/state/ledger"]
    assert (examples["inputs"]["first"], examples["labels"]) == ([1.0, 2.0], [1])
    assert (list(ledger["rounds"].values()), ledger["most"], ledger["last_plan"]) == ([2], 9, answer.plan.hex())


@pytest.mark.long_cases
@pytest.mark.usefixtures("facts")
def test_released_keys_invitation_and_hub_registry_are_readable(tmp_path: Path) -> None:
    assert "d-01" in {each.id for each in Keyring.load(tmp_path / "keys").members}
    assert parse_invitation((tmp_path / "invitation").read_text()).token == "secret"
    with closing(EnrollmentStore(tmp_path / "hub.db")) as hub:
        assert [each.owner for each in hub.tokens()] == ["plant"]
