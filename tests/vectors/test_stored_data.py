"""Covers everything that each release has stored: today's code decodes it, and finds the same content."""

from __future__ import annotations

import logging
import sqlite3
import time
from contextlib import closing

import numpy as np
import pytest

from fleetfed.cli.join.services import SERVICE_KINDS, LocalService
from fleetfed.cloud_coordinator.authority.keys.admissions import read_moves
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, decode_stored_message
from fleetfed.cloud_coordinator.coordinator.training.optimizer_choice import choose_optimizer
from fleetfed.cloud_coordinator.coordinator.training.optimizer_step import make_optimizer
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.device import CurrentModel, Examples
from fleetfed.device import config as device_config
from fleetfed.device.serving.judge import Judge
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.optimizer import OptimizerState
from fleetfed.gateway.config import GatewayConfig
from fleetfed.gateway.runtime import Gateway
from fleetfed.gateway.storage.journal import Journal
from fleetfed.shared import config
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.optimizers import Sgd
from fleetfed.shared.model.ordinary.write_back import original_of
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.mqtt.assignment import read_member_config
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.system.files import strip_checksum
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.wire.messages import Commit, Plan, Proposal
from tests.vectors.stored import archive, catalog, database, documents, write_joined, write_releases, write_tiers
from tests.vectors.stored.contents import contents
from tests.vectors.stored.processes import read_json

FLEETS = [name for name in catalog.FIXTURES if name != "checkpoints"]


def each_stored(*names):
    return pytest.mark.parametrize("fixture", catalog.stored(*names))


@pytest.fixture(autouse=True)
def facts(fixture, tmp_path, monkeypatch, caplog):
    """Unpack a fixture, and set the clock to its time. Members only log what they cannot read, so a warning fails."""
    found = archive.unpack(catalog.path_of(fixture), tmp_path)
    monkeypatch.setattr(time, "time_ns", lambda: found["now"] * 10**6)
    yield found
    assert not [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.WARNING]


def coordinator_of(directory):
    (path,) = directory.rglob("coordinator.toml")
    return CoordinatorConfig.load(path)


def sqlite_rows(path):
    with closing(sqlite3.connect(path)) as db:
        db.row_factory = sqlite3.Row
        names = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        return {name: [dict(row) for row in db.execute(f"SELECT * FROM {name}")] for name in names}


def databases(directory):
    """Return each task's settings and the rows of its tables, by the task's name."""
    settings = coordinator_of(directory)
    tasks = {name: settings.for_task(name) for name in ("", *(path.name for path in settings.state.glob("tasks/*")))}
    if not (directory / database.DUMP).exists():
        return {name: (task, sqlite_rows(task.state / "coordinator.db")) for name, task in tasks.items()}
    schemas = database.dumped_rows(directory)
    assert len(schemas) == len(tasks)
    return {name: (task, schemas[f"fleetfed_task_{name}" if name else "public"]) for name, task in tasks.items()}


def decoded_documents(settings, tables, now):
    verifier = Identity.load(settings.identity).verifier()
    return documents.decode({row["name"]: row["value"] for row in tables["documents"]}, verifier, now)


def blob(settings, name):
    return (settings.state / "blobs" / name.hex()).read_bytes()


def optimizers(settings, tables):
    """Decode each version's file, card and server state. Return the name and the restored optimizer of each state."""
    found = []
    for row in sorted(tables["versions"], key=lambda row: int(row["version"])):
        card = ModelCard.decode(blob(settings, row["card"]))
        card.check_file(blob(settings, row["file"]))
        if row["state"] is not None:
            state = ServerState.decode(blob(settings, row["state"]))
            optimizer = make_optimizer(state.name, settings.optimizer, state, card.parameters)
            assert optimizer.state() == state.optimizer
            found.append((state.name, optimizer, card))
    return found


@pytest.mark.long_cases
@each_stored(*FLEETS)
def test_every_document_version_and_round_of_the_coordinator_decodes(tmp_path, facts):
    for name, (settings, tables) in databases(tmp_path).items():
        found = decoded_documents(settings, tables, facts["now"])
        assert found["manifest"].version == max(int(row["version"]) for row in tables["versions"])
        assert optimizers(settings, tables) or name
        for row in tables["rounds"]:
            assert decode_stored_message(row["plan"], Plan)[0].round == int(row["number"])
        for row in tables["exchanges"]:
            decode_stored_message(row["proposal"], Proposal)
            decode_stored_message(row["commit"], Commit)
        if (settings.state / "coordinator.db").exists():
            with closing(CoordinatorStore(settings.database_url, BlobStore(settings.state / "blobs"))) as store:
                assert len(store.versions(limit=99)) == len(tables["versions"])
                rounds = store.rounds(limit=99)
                assert len(rounds) == len(tables["rounds"])
                assert sum(len(store.exchanges(each.number)) for each in rounds) == len(tables["exchanges"])
                assert len(store.published()) == len(tables["published"])
    for path in tmp_path.rglob(LOG_FILE_NAME):
        log = read_log(path)
        assert (bool(log.entries), log.problem) == (True, "")


@pytest.mark.long_cases
@each_stored("tiers", "postgresql")
def test_tiers_have_all_kinds_of_documents_with_their_content(tmp_path, facts):
    settings, tables = databases(tmp_path)[""]
    found = decoded_documents(settings, tables, facts["now"])
    # Only a DP fleet has a privacy account. Version 0.4.0 wrote neither of the others.
    missing = documents.decoders(None, 0).keys() - {name.partition("/")[0] for name in found}
    assert missing in ({"privacy"}, {"privacy", "decisions", "exclusions"})
    (revoked,) = (each for each in Keyring.load(tmp_path / "keys").members if each.revoked)
    assert (revoked.id, found["revocations"].serials) == (write_tiers.REVOKED, (revoked.serial,))
    quarantined = write_tiers.QUARANTINED
    assert {name: each.reason for name, each in found["quarantine"].quarantined.items()} == {quarantined: "mislabeled"}
    assert list(found["plan_quarantine"].devices) == list(found["strikes"].strikes) == [quarantined]
    assert (found["tasks"], found["json/operator"].id) == (["third"], "operator")
    assert found["plan"].round == facts["open_round"]
    assert "guest" in [each.name for each in found["expiries"].dates]
    with pytest.raises(AssertionError, match=r"no decoder for \['later'\]"):
        documents.decode({"later": b""}, None, 0)


@pytest.mark.long_cases
@each_stored("tiers", "postgresql")
def test_server_optimizers_continue_with_their_momentum(tmp_path):
    tasks = databases(tmp_path)
    for task, expected in {"": "nesterov", "second": "fleetfed_testing.trainers:HeavyBall"}.items():
        settings, tables = tasks[task]
        differences = []
        # Nesterov's momentum restarts for one of the two directions.
        for direction in (1.0, -1.0):
            name, optimizer, card = optimizers(settings, tables)[-1]
            new = make_optimizer(name, settings.optimizer, ServerState(), card.parameters)
            mean = np.full(card.parameters, direction)
            differences.append(np.ptp(optimizer.step(mean) - new.step(mean)))
        assert (name, max(differences) > 0) == (expected, True)


@pytest.mark.long
@each_stored("tiers", "postgresql")
def test_backup_restores_every_task(tmp_path, facts):
    stored = databases(tmp_path)
    stored_versions = {name: [row["sha256"] for row in tables["versions"]] for name, (_, tables) in stored.items()}
    settings = coordinator_of(tmp_path)
    settings.state.rename(tmp_path / "lost")
    (tmp_path / database.DUMP).unlink(missing_ok=True)
    restore_backup(settings, tmp_path / "backup.tar", now=facts["now"])
    restored = databases(tmp_path)
    assert sorted(restored) == ["", "second", "third"]
    for name, (task, tables) in restored.items():
        assert sorted(row["sha256"] for row in tables["versions"]) == sorted(stored_versions[name])
        assert decoded_documents(task, tables, facts["now"])["restored"] == facts["now"]
        assert optimizers(task, tables) or name == "third"


@pytest.mark.long
@each_stored("deployed", "unrehearsed")
def test_import_carries_its_original_and_gets_momentum_only_if_it_rehearses(fixture, tmp_path):
    card = ModelCard.decode((tmp_path / "built/digits_int8.card").read_bytes())
    built = (tmp_path / "built/digits_int8.tflite").read_bytes()
    assert original_of(built, card) == (tmp_path / "digits_int8.tflite").read_bytes()
    choice = choose_optimizer(coordinator_of(tmp_path).optimizer, card, is_private=False, is_robust=False)
    assert choice.name == ("fedavg" if fixture.endswith("unrehearsed") else "nesterov")


@pytest.mark.long_cases
@each_stored(*FLEETS)
def test_labels_readings_ledgers_revocations_and_the_hub_have_the_recorded_content(fixture, tmp_path, facts):
    found = contents(tmp_path)
    if fixture != "0.4.0/fleet":
        assert found == facts["contents"]
    else:
        assert {path[:4]: each["participations"] for path, each in found["ledgers"].items()} == {"d-01": 2, "d-02": 1}


@pytest.mark.long
@each_stored("rolled_back")
def test_classifier_keeps_its_blends_and_its_store_keeps_its_limits(tmp_path):
    assert ModelCard.decode((tmp_path / "built/model.card").read_bytes()).blends is not None
    store = Examples(tmp_path / "d-01/examples")
    most = write_releases.LIMITS["keep_per_class"]
    counts = store.counts()
    assert (set(counts), max(counts.values())) == (set(write_releases.CLASSES[1:]), most)
    store.extend(np.zeros((most + 1, 8, 8, 1)), ["zero"] * (most + 1))
    assert store.counts() == counts | {"zero": most}
    assert store.label(store.offer(np.zeros((1, 8, 8, 1))), "zero")
    assert store.counts() == counts | {"zero": most}


@pytest.mark.long
@pytest.mark.parametrize("fixture", [each for each in catalog.stored("canary") if each != "2f5a3c3a/canary"])
def test_offered_inputs_keep_their_label_or_can_still_get_one(tmp_path, facts):
    offers = facts["offers"]
    store = Examples(tmp_path / write_releases.CANARY / "examples", keep=0, keep_per_class=0)
    total = sum(store.counts().values())
    assert all(store.label(each, "zero") for each in (offers["labeled"], *offers["waiting"]))
    assert (store.counts()["zero"], sum(store.counts().values())) == (4, total + 3)


@pytest.mark.long_cases
@each_stored(*FLEETS)
def test_every_card_and_every_devices_state_opens(fixture, tmp_path, caplog):
    for path in tmp_path.rglob("*.card"):
        ModelCard.decode(strip_checksum(path.read_bytes()) if path.parent.name == "cards" else path.read_bytes())
    for record in tmp_path.rglob("judge/record"):
        state = record.parents[1]
        card = ModelCard.decode((state / "release/model.card").read_bytes())
        has_shown_fit = fixture in ("39a71237/fleet", "39a71237/joined")
        assert bool(Judge(state).file_for(card)) == (card.counts_as_trained or has_shown_fit)
        assert str(record) not in caplog.text
    records = [record for record in tmp_path.rglob("record") if record.parent.name != "judge"]
    assert len(records) >= 2
    for record in records:
        task = record.parent.name if record.parent.parent.name == "tasks" else ""
        with closing(DeviceStore(record.parent, task=task)) as store:
            assert store.models[0].sha256.hex() == read_json(record.with_name("status.json"))["model_sha256"]
            for model in store.models:
                store.card(model).check_file(store.model_path(model).read_bytes())
            store.messages()
        about = record.parent / "release" / "model.json"
        if about.exists() and read_json(about)["suffix"] == ".tflite":
            assert CurrentModel(about.parent).version == read_json(about)["version"]


@pytest.mark.long_cases
@each_stored(*FLEETS)
async def test_every_members_trust_metadata_and_every_gateways_journal_opens(tmp_path, facts):
    members = [device_config.load(path) for path in tmp_path.rglob("device.toml")]
    gateways = [config.load(GatewayConfig, path) for path in tmp_path.rglob("gateway.toml")]
    for settings in (*members, *gateways, coordinator_of(tmp_path)):
        identity = Identity.load(settings.identity)
        settings.state.mkdir(exist_ok=True)
        assert TrustStore(settings.state / "trust.bin", identity, identity.verifier()).trust is not None
    for path in tmp_path.rglob("journal.db"):
        rows = sqlite_rows(path)
        with closing(Journal(path)) as journal:
            record = journal.load().record
            assert len(record.accepted if record else ()) == len(rows["updates"])
            assert sorted(journal.child_proposals()) == sorted(row["gateway"] for row in rows["children"])
    for settings in gateways:
        await Gateway(settings, Identity.load(settings.identity)).close()


@pytest.mark.long_cases
@each_stored("tiers", "postgresql")
def test_parent_gateway_keeps_its_childs_proposal(tmp_path, facts):
    with closing(Journal(tmp_path / "g-area-1/state/journal.db")) as journal:
        stored = journal.load()
    assert (stored.last_round, list(stored.record.children)) == (facts["open_round"], ["g-north"])


@pytest.mark.long_cases
@each_stored("tiers", "postgresql")
def test_devices_keep_their_optimizers_state_and_their_personal_model(tmp_path, facts):
    state = tmp_path / write_tiers.STATES[0]
    with closing(DeviceStore(state)) as store:
        model = Model(store.model_path(store.models[0]), store.card(store.models[0]))
    rule = Sgd(lr=0.1, momentum=0.9)
    assert OptimizerState(state / "optimizer.bin").restore(model, rule, since=1, counted=[facts["open_round"]])
    assert model.get_slots(rule).any()
    fleet_model = next(tmp_path.glob("d-*/state/release/model.fleet.tflite"))
    assert CurrentModel(fleet_model.parent).path.read_bytes() != fleet_model.read_bytes()


@pytest.mark.long
@each_stored("joined")
def test_joined_fleet_keeps_its_records_its_encrypted_keys_and_its_decisions(tmp_path, facts, monkeypatch):
    kinds = set()
    for path in tmp_path.rglob("joined.json"):
        (kind,) = (name for name, each in SERVICE_KINDS.items() if path.with_name(each.file).exists())
        service = LocalService(kind, path.parent)
        assert service.record().fleet == "acme"
        config.build(service.schema(), read_member_config(service.config_file), where=kind, base=path.parent)
        kinds.add(kind)
    assert kinds == {"enroller", "broker", "coordinator", "gateway", "device", "operator"}

    monkeypatch.setenv("FLEETFED_PASSPHRASE_FILE", str(tmp_path / "passphrase"))
    for path in (tmp_path / "keys/authority.key", tmp_path / "keys/trust/offline/root-1.key"):
        assert path.stat().st_size > 32
        assert len(SigningKey.load(path).sign(b"text")) == 64
    for directory in ("keys", "hub/enroller/authority"):
        assert {name: move.device.site for name, move in read_moves(tmp_path / directory).items()} == {
            write_joined.MOVED: "north"
        }

    found = contents(tmp_path)
    devices = found["hubs"]["hub/enroller/state/enroll.sqlite"]["devices"]
    assert [each["id"] for each in devices if each["locked_out"]] == [write_joined.LOCKED_OUT]
    assert found["revocations"]["keys/revocations.bin"]["devices"] == [write_joined.REVOKED]
    assert len(found["readings"]) == 4
    for machines in found["readings"].values():
        assert [label for _, _, label in machines[""]["labels"]] == ["normal", "worn", "normal", "worn"]
    assert sqlite_rows(tmp_path / write_joined.STATES[0] / "readings.db")["fault_readings"]
