"""Two sites below a parent gateway, which train two tasks on their applications' examples.

The default task has Nesterov's momentum, and its devices keep their optimizers' state and tune personal layers.
The task ``second`` has a custom optimizer. The coordinator was restored from a backup once. It was stopped in a round
in which only the site north has proposed its sum.
"""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
import sqlite3
from contextlib import closing

from fleetfed_testing.deployed import digits
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.postgresql import PostgreSQL

from fleetfed.cloud_coordinator.coordinator.members.quarantine import Quarantine
from fleetfed.cloud_coordinator.coordinator.members.search import Search
from fleetfed.cloud_coordinator.coordinator.observers.invalid_sums import Searches
from fleetfed.cloud_coordinator.coordinator.observers.left_out_sites import Omission, Omissions
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.device import Examples
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire import codec
from tests.vectors.stored import database
from tests.vectors.stored.processes import Processes

ACTIVE = ("d-01", "d-02", "d-03", "d-04")
QUARANTINED = "d-05"
REVOKED = "d-06"
STATES = [f"{name}/state" for name in ACTIVE]
_SETTINGS = "--config coordinator/coordinator.toml"


async def _lay_out(directory):
    rounds = {"deadline": 3600, "expires": 7200, "start_when": 4, "quorum_fraction": 1.0}
    policy = {"exact_statistics": True, "same_work": False}
    async with prepared(directory, devices=6, gateways=2, tiers=2, cohort=2, rounds=rounds, policy=policy) as fleet:
        fleet.learn_digits()
        for number, name in enumerate(fleet.devices):
            (directory / f"{name}.npz").unlink()
            Examples(directory / name / "examples").extend(*digits(100 * number, 100 * number + 100))
        data = {"path": "examples"}
        second = {"model": {"file": fleet.model}, "optimizer": {"factory": "fleetfed_testing.trainers:HeavyBall"}}
        extra = {"keep_state": True, "drift": {"interval": 0}, "minimum_sums": 1}
        fleet.settings = dataclasses.replace(
            fleet.settings,
            data=dict.fromkeys(fleet.devices, data),
            rounds={**fleet.settings.rounds, **extra},
            tables={"autostart": False, "storage": {"database": ""}, "tasks": {"second": second}},
            device={"personal": {"batches": 300}, "tasks": {"second": {"data": data}}},
        )
        fleet.lay_out()
    shutil.rmtree(directory / "model")


def _restore(fleet, url):
    fleet.run(f"coordinator backup backup.tar {_SETTINGS}")
    fleet.stop("coordinator")
    shutil.rmtree(fleet.directory / "coordinator" / "state")
    database.use(url, fleet.directory)
    fleet.run(f"coordinator restore backup.tar {_SETTINGS}")
    fleet.start("coordinator", f"cli coordinator run {_SETTINGS}")


def _operate(fleet):
    """Give each command that leaves a document in the database."""
    fleet.ask(f"fleet quarantine {QUARANTINED} --reason mislabeled")
    fleet.run(f"revoke {REVOKED}")
    fleet.run("keys issue guest --role operator --valid-for 30d")
    fleet.run("keys publish")
    fleet.ask("task add third --model digits.tflite")
    fleet.ask("round allow-json")
    fleet.python("-c", "import fleetfed; fleetfed.Fleet('operator.toml').statistics()")


def _add_traces_of_faults(directory, url):
    """Store the documents that only a faulty member causes, with the coordinator's own classes."""
    state = directory / "coordinator" / "state"
    documents = {
        "strikes": Quarantine().add_outliers({QUARANTINED: (7.5, "g-north")}, round=1, now=1, limit=3),
        "searches": Searches(gateways={"g-area-1": Search(suspects=((QUARANTINED,),), valid=1)}),
        "left_out_sites": Omissions(sites={"south": Omission(round=1, gateway="g-south")}),
    }
    with closing(CoordinatorStore(url or f"sqlite:///{state}/coordinator.db", BlobStore(state / "blobs"))) as store:
        for name, value in documents.items():
            with store.transaction():
                store.put_document(name, codec.encode(value))


def _has_child_sum(journal):
    with closing(sqlite3.connect(f"{journal.as_uri()}?mode=ro", uri=True)) as db:
        return db.execute("SELECT 1 FROM children").fetchone()


def _run(directory, url):
    asyncio.run(_lay_out(directory))
    with Processes(directory) as fleet:
        fleet.start_local(without=(QUARANTINED, REVOKED))
        fleet.train(1)
        _restore(fleet, url)
        _operate(fleet)
        fleet.release(fleet.train(1, "second")[-1]["version"], STATES, "second")
        last = fleet.train(2, options="--metric f1")[-1]
        fleet.release(last["version"], STATES)
        fleet.wait("a personal model", lambda: any(directory.glob("d-*/state/release/model.fleet.tflite")))
        # The site south now waits for its devices, which have not said that they leave.
        fleet.freeze("d-02", "d-04")
        fleet.ask("round start --rounds 1")
        fleet.wait("north's sum", lambda: _has_child_sum(directory / "g-area-1" / "state" / "journal.db"))
        open_round = fleet.ask("round status")["round"]
        fleet.stop("coordinator", "g-area-1", "g-south", "g-north")
    _add_traces_of_faults(directory, url)
    (directory / "backup.tar").unlink()
    fleet.run(f"coordinator backup backup.tar {_SETTINGS}")
    return {"open_round": open_round}


def write(directory, *, postgresql):
    if not postgresql:
        return _run(directory, "")
    with closing(PostgreSQL()) as server:
        url = server.new_database()
        facts = _run(directory, url)
        database.dump(url, directory)
    database.use("", directory)
    return facts
