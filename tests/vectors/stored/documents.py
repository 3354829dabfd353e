"""Decode everything in a coordinator's database with today's code."""

from __future__ import annotations

import json

from fleetfed.cloud_coordinator.coordinator.decision_log import StoredDecisions
from fleetfed.cloud_coordinator.coordinator.machine.events import RunRequest
from fleetfed.cloud_coordinator.coordinator.members.expiries import _SavedExpiries
from fleetfed.cloud_coordinator.coordinator.members.quarantine import Quarantine
from fleetfed.cloud_coordinator.coordinator.members.sites import _SavedSites
from fleetfed.cloud_coordinator.coordinator.observers.error_rate import ErrorRates
from fleetfed.cloud_coordinator.coordinator.observers.invalid_sums import Searches
from fleetfed.cloud_coordinator.coordinator.observers.left_out_sites import Omissions
from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Account
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog
from fleetfed.cloud_coordinator.coordinator.storage.store import decode_stored_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import StatisticsSum
from fleetfed.cloud_coordinator.coordinator.training.drift import DriftLog
from fleetfed.cloud_coordinator.coordinator.training.momentum import Exclusions
from fleetfed.shared.control.replies import MetricReport
from fleetfed.shared.system.files import strip_checksum
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.messages import Manifest, Plan, QuarantineList, Revocations, RoundEnd
from fleetfed.shared.wire.results import Results
from fleetfed.shared.wire.sites import SiteList


def _record(cls):
    return lambda value: codec.decode(cls, value, limit=len(value))


def _message(cls):
    return lambda value: decode_stored_message(value, cls)[0]


def _plan(value):
    return _message(RoundEnd if parse_header(value).fields.kind == MessageKind.ROUND_END else Plan)(value)


def decoders(verifier, now):
    """Return the decoder of each kind of document. The kind is the name, up to a slash."""
    return {
        "database_id": lambda value: bytes.fromhex(value.decode()),
        "decisions": _record(StoredDecisions),
        "drift": _record(DriftLog),
        "error_rates": _record(ErrorRates),
        "exclusions": _record(Exclusions),
        "expiries": _record(_SavedExpiries),
        "json": lambda value: verifier.certificate(value, now=now),
        "last_settings": json.loads,
        "left_out_sites": _record(Omissions),
        "manifest": _message(Manifest),
        "metrics": _record(MetricReport),
        "plan": _plan,
        "plan_quarantine": lambda value: _record(QuarantineList)(value) if value else QuarantineList(),
        "previous_manifest": _message(Manifest),
        "privacy": lambda value: _record(Account)(strip_checksum(value)),
        "quarantine": _record(Quarantine),
        "releases": _record(ReleaseLog),
        "restored": lambda value: int.from_bytes(value, "big"),
        "results": _message(Results),
        "revocations": _message(Revocations),
        "run": _record(RunRequest),
        "schema": int,
        "searches": _record(Searches),
        "site_list": _message(SiteList),
        "sites": _record(_SavedSites),
        "statistics": _record(StatisticsSum),
        "strikes": _record(Quarantine),
        "tasks": lambda value: value.decode().split(),
    }


def decode(documents, verifier, now):
    """Decode documents by name. A kind without a decoder is an error."""
    known = decoders(verifier, now)
    unknown = sorted(name for name in documents if name.partition("/")[0] not in known)
    assert not unknown, f"no decoder for {unknown}"
    return {name: known[name.partition("/")[0]](value) for name, value in documents.items()}
