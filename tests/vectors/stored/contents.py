"""Read what users would lose, as plain values. A release records them, and every later version must find the same."""

from __future__ import annotations

import hashlib
import json
import tomllib
from contextlib import closing

from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore
from fleetfed.device.storage.ledger import Ledger
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.readings.recording import ALARM_LABEL
from fleetfed.shared.data.readings.store import list_machines, read_recording
from fleetfed.shared.system.files import Disk
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import parse_header

UNITS = {"flow": "l/min", "current": "A"}


def _summary(values):
    return {"count": len(values), "first": values[0], "sha256": hashlib.sha256(json.dumps(values).encode()).hexdigest()}


def _fields(record, names):
    return {name: getattr(record, name) for name in names.split()}


def _examples(path):
    batches = [batch.inputs for batch in example_store.batches(path.parent, Intake(DataConfig(), "examples"))]
    inputs = [x.ravel().tolist() for batch in batches for x in batch["x"]]
    return {"inputs": _summary(inputs), "labels": [y for batch in batches for y in batch["y"].tolist()]}


def _readings(path):
    machines = {}
    for machine in list_machines(path, old_faults=True):
        recording = read_recording(path, machine, UNITS, old_faults=True)
        machines[machine] = {
            "labels": [stretch for stretch in recording.stretches if stretch.label != ALARM_LABEL],
            "readings": {name: _summary(sorted(values.tolist())) for name, values in recording.readings.items()},
        }
    return machines


def _ledger(path):
    return _fields(Ledger(path, disk=Disk()).spending("demo"), "participations rounds last_plan most cost")


def _revocations(path):
    """A device stores only a list's header, which has the serial numbers that concern it."""
    fleet = next(found for parent in path.parents for found in parent.glob("keys/fleet.toml"))
    table, signed = tomllib.loads(fleet.read_text()), path.read_bytes()
    verifier = Verifier(table["fleet"], bytes.fromhex(table["authority"]))
    listed = verifier.open_revocations(signed, now=parse_header(signed).fields.issued_at, short=True)
    return _fields(listed, "version serials devices")


def _hub(path):
    with closing(EnrollmentStore(path)) as hub:
        return {
            "devices": [_fields(each, "id name public_key owner site serial locked_out") for each in hub.devices()],
            "certificates": [_fields(each, "device serial not_after encoded") for each in hub.certificates()],
            "invitations": [_fields(each, "number key site used") for each in hub.tokens()],
        }


_READERS = {
    "examples": (_examples, ["examples.db"]),
    "readings": (_readings, ["readings.db"]),
    "ledgers": (_ledger, ["state/ledger"]),
    "revocations": (_revocations, ["revocations.bin", "state/revoked.bin", "state/revoked"]),
    "hubs": (_hub, ["enroll.sqlite", "hub.db"]),
}


def contents(directory):
    """Return the content of each store below a directory, by kind and path, as it is after a trip through JSON."""
    found = {
        kind: {str(path.relative_to(directory)): read(path) for name in names for path in directory.rglob(name)}
        for kind, (read, names) in _READERS.items()
    }
    return json.loads(json.dumps(found, default=bytes.hex))
