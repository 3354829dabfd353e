"""Covers each release's stored fleets: today's processes train them further, and applications get the result.

The processes run at the time when the fleet was stopped, because its trust metadata and its open round expire.
"""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
import time
from contextlib import ExitStack, closing

import numpy as np
import pytest
from fleetfed_testing import object_detectors, pumps
from fleetfed_testing.brokers import free_port
from fleetfed_testing.deployed import digits
from fleetfed_testing.local_fleet import SUPPORT
from fleetfed_testing.postgresql import PostgreSQL
from fleetfed_testing.programs import require

from fleetfed.device import CurrentModel
from fleetfed.shared import toml_text
from tests.vectors.stored import archive, catalog, database, write_joined, write_releases, write_tiers
from tests.vectors.stored.contents import contents
from tests.vectors.stored.processes import Processes, read_json, task_directory
from tests.vectors.stored.write_checkpoints import MODEL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.needs("faketime")]

_SLEEP = "import threading, time\ntime.sleep = threading.Event().wait\n"
"""Under libfaketime 0.9.10, `time.sleep` fails with EINVAL."""


def environment_at(now, directory):
    """Return the variables with which the clock of a process starts a minute after ``now``, in unix milliseconds."""
    library = subprocess.check_output([require("faketime"), "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True)
    (directory / "sitecustomize.py").write_text(_SLEEP)
    return {
        "LD_PRELOAD": library.strip(),
        "FAKETIME": f"{now / 1000 + 60 - time.time():+.0f}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "NO_FAKE_STAT": "1",
        "PYTHONPATH": f"{directory}:{SUPPORT}",
    }


def use_free_ports(directory):
    """Replace each port in the settings, because another program may have it on this machine."""
    texts = {path: path.read_text() for pattern in ("*.toml", "joined.json") for path in directory.rglob(pattern)}
    ports = {port: str(free_port()) for text in texts.values() for port in re.findall(r"\bport = (\d+)", text)}
    for path, text in texts.items():
        path.write_text(re.sub(r"(?:(?<=port = )|(?<=\w:))\d+\b", lambda found: ports.get(found[0], found[0]), text))


@pytest.fixture
def facts(fixture, tmp_path):
    return archive.unpack(catalog.path_of(fixture), tmp_path / "stored")


@pytest.fixture
def environment(facts, tmp_path):
    return environment_at(facts["now"], tmp_path)


@pytest.fixture
def directory(facts, tmp_path):
    if not (tmp_path / "stored/broker/broker.toml").exists() and (tmp_path / "stored/broker").exists():
        add_missing_settings(tmp_path / "stored")
    use_free_ports(tmp_path / "stored")
    return tmp_path / "stored"


def add_missing_settings(directory):
    """The fixture 0.4.0 has no settings of its broker and its operator."""
    port = int(re.search(r"port = (\d+)", (directory / "d-01/device.toml").read_text())[1])
    address = {"host": "127.0.0.1", "port": port}
    tls = {name: f"../keys/identities/broker/tls/{name}.pem" for name in ("ca", "cert", "key", "crl")}
    (directory / "broker/broker.toml").write_text(toml_text.dumps({**address, "acl_file": "acl", "tls": tls}))
    operator = {"identity": "keys/identities/operator", "broker": address}
    (directory / "operator.toml").write_text(toml_text.dumps(operator))


def application(state, task="default"):
    return CurrentModel(task_directory(state, task) / "release")


def summary(rows):
    return [(row["contributors"], row["server_optimizer"]) for row in rows]


@pytest.mark.parametrize(
    "fixture", [pytest.param(each, marks=[pytest.mark.smoke] * ("0.4.0" in each)) for each in catalog.stored("fleet")]
)
def test_private_fleet_ends_its_open_round_and_continues_its_ledgers(directory, facts, environment):
    before = contents(directory)
    (directory / "d-02" / "hold").unlink()
    with Processes(directory, environment) as fleet:
        fleet.start_local()
        history = fleet.finished_rounds(2)
        assert (history[2]["version"], history[2]["contributors"]) == (3, 2)
        rows = fleet.train(2)
        assert summary(rows) == [(2, "fedavg")] * 2
        assert facts["epsilon"] == history[1]["epsilon"] < history[2]["epsilon"] < rows[-1]["epsilon"]
        fleet.release(5, ["d-01/state", "d-02/state"])

    release = directory / "d-01/state/release"
    latest = read_json(directory / "coordinator/state/status.json")["model_sha256"]
    assert hashlib.sha256((release / "model.safetensors").read_bytes()).hexdigest() == latest != facts["sha256"]
    after = contents(directory)
    assert after["examples"] == before["examples"]
    assert len(before["ledgers"]) == 2
    for path, stored in before["ledgers"].items():
        ledger = after["ledgers"][path]
        assert (ledger["participations"], ledger["rounds"]) == (4, dict.fromkeys(stored["rounds"], 4))
        # All rounds have the same settings, so each costs the same.
        assert ledger["cost"] == pytest.approx([4 * cost / stored["participations"] for cost in stored["cost"]])


@pytest.mark.parametrize("fixture", catalog.stored("deployed", "unrehearsed"))
def test_quickstart_resumes_readmes_fleet_with_momentum_only_if_it_rehearses(fixture, directory, environment):
    model = "fleet/camera-1/state/release/model.tflite"
    stored = (directory / model).read_bytes()
    last = read_json(directory / "fleet/coordinator/state/status.json")["round"] + 2
    with Processes(directory, environment) as example, Processes(directory / "fleet", environment) as fleet:
        fleet.start("quickstart", "cli quickstart --dir . --rounds 2 --keep")
        history = fleet.finished_rounds(last)
        optimizer = "fedavg" if fixture.endswith("unrehearsed") else "nesterov"
        assert summary([history[last - 1], history[last]]) == [(5, optimizer)] * 2
        fleet.release(history[last]["version"], [f"camera-{n + 1}/state" for n in range(5)])
        original, trained = (int(example.python("app.py", each, "test").split()[0]) for each in (MODEL, model))
    assert (directory / model).read_bytes() != stored
    # Blends slow learning, and only this fixture rehearses them.
    assert trained > original + (15 if fixture == "ab995fc5/unrehearsed" else 30)


@pytest.mark.parametrize("fixture", catalog.stored("tiers", "postgresql"))
def test_tiers_end_their_open_round_and_train_both_tasks(directory, facts, environment):
    states = write_tiers.STATES
    with ExitStack() as stack:
        if (directory / database.DUMP).exists():
            url = stack.enter_context(closing(PostgreSQL())).new_database()
            database.load(url, directory)
            database.use(url, directory)
        fleet = stack.enter_context(Processes(directory, environment))
        fleet.start_local(without=[write_tiers.REVOKED])
        opened = facts["open_round"]
        assert fleet.finished_rounds(opened)[opened]["contributors"] == 4
        # The quarantined device runs too, and would be a fifth contributor.
        for task, optimizer in {"default": "nesterov", "second": "fleetfed_testing.trainers:HeavyBall"}.items():
            rows = fleet.train(2, task)
            assert summary(rows) == [(4, optimizer)] * 2
            fleet.release(rows[-1]["version"], states, task)
            model = application(directory / states[0], task)
            assert (model.version, np.shape(model.predict(digits(0, 1)[0][0]))) == (rows[-1]["version"], (10,))
        assert [each["device"] for each in fleet.ask("fleet list")["quarantined"]] == [write_tiers.QUARANTINED]
        assert [each["name"] for each in fleet.ask("task list")["tasks"]] == ["default", "second", "third"]
    assert_kept(facts["contents"], contents(directory))
    assert (directory / database.DUMP).exists() != (directory / "coordinator/state/coordinator.db").exists()


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("fixture", catalog.stored("joined"))
def test_joined_fleet_trains_on_its_stored_readings_and_keeps_its_members_out(directory, facts, environment):
    states = write_joined.STATES
    with Processes(directory, environment) as fleet:
        write_joined.start_plant(fleet)
        fleet.start_joined(*write_joined.SERVERS, *write_joined.ACTIVE, write_joined.REVOKED, write_joined.LOCKED_OUT)
        rows = fleet.train(2)
        assert [row["contributors"] for row in rows] == [2, 2]
        fleet.release(rows[-1]["version"], states)
        model = application(directory / states[0])
        assert (model.version, model.classes) == (rows[-1]["version"], ("normal", "worn"))
        assert np.shape(model.predict(pumps.rows(pumps.WINDOW))) == (2,)
        members = {each["id"]: each for each in json.loads(fleet.run("members --json"))["members"]}
        assert members[write_joined.MOVED]["site"] == "north"
        assert [name for name, each in members.items() if each["revoked"]] == [write_joined.REVOKED]
        assert [name for name, each in members.items() if each.get("locked_out")] == [write_joined.LOCKED_OUT]
        for name in (write_joined.REVOKED, write_joined.LOCKED_OUT):
            assert not list((directory / name).glob("device/state/models/*"))
        assert_kept(facts["contents"], contents(directory))
        # The encrypted keys still sign.
        fleet.run("keys renew-metadata")
        fleet.run("keys publish")


def resume(fleet, facts):
    """Start a fleet of `write_releases`, which must have its releases, and return the list of them."""
    fleet.start_local()
    listed = fleet.ask("release list")
    assert [[row["version"], row["state"]] for row in listed["releases"]] == facts["releases"]
    return listed


@pytest.mark.parametrize("fixture", catalog.stored("rolled_back"))
def test_rollback_still_holds_releases_until_the_model_is_rolled_back(directory, facts, environment):
    with Processes(directory, environment) as fleet:
        assert resume(fleet, facts)["rollback_hold"]
        assert [row["contributors"] for row in fleet.train(2)] == [5, 5]
        listed = fleet.ask("release list")
        assert [[row["version"], row["state"]] for row in listed["releases"]] == facts["releases"]
        assert listed["rollback_hold"]
        assert write_releases.released_versions(directory) == facts["versions"]
        restored = fleet.ask("model rollback 2")["version"]
        assert not fleet.ask("release list").get("rollback_hold")
        fleet.release(fleet.train(1)[0]["version"], write_releases.STATES)
    assert application(directory / write_releases.STATES[0]).version == restored + 1
    assert_kept(facts["contents"], contents(directory))


@pytest.mark.parametrize("fixture", catalog.stored("canary"))
def test_canary_stays_with_its_device_through_two_rounds_and_can_be_withdrawn(directory, facts, environment):
    with Processes(directory, environment) as fleet:
        assert resume(fleet, facts)["releases"][0]["state"] == "canary"
        assert [row["contributors"] for row in fleet.train(2)] == [5, 5]
        assert write_releases.released_versions(directory) == facts["versions"]
        fleet.ask("release rollback")
        fleet.wait("the rollback", lambda: write_releases.released_versions(directory) == [2] * 5)
    assert_kept(facts["contents"], contents(directory))


@pytest.mark.parametrize("fixture", catalog.stored("detector"))
def test_detector_learns_from_its_stored_boxes_and_applications_get_the_result(directory, facts, environment):
    state = directory / write_releases.STATES[0]
    stored = application(state).path.read_bytes()
    with Processes(directory, environment) as fleet:
        resume(fleet, facts)
        before = fleet.finished_rounds(2)[1]
        rows = fleet.train(2)
        assert [row["contributors"] for row in rows] == [5, 5]
        assert rows[-1]["holdout_loss"] < before["holdout_loss"]
        fleet.release(rows[-1]["version"], write_releases.STATES)
    assert application(state).classes == object_detectors.NAMES
    assert application(state).path.read_bytes() != stored
    assert_kept(facts["contents"], contents(directory))


def assert_kept(stored, found):
    """Members that had no copy of the revocation list may have got one."""
    for kind, by_path in stored.items():
        assert {path: found[kind].get(path) for path in by_path} == by_path
