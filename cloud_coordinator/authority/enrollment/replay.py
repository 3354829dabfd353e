"""Repeat the decisions in the audit log that the device registry lacks, as it does after a restore."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.clock import Milliseconds

LOCK_OUT_EVENT: Final = "device.lock_out"
UNLOCK_EVENT: Final = "device.unlock"
DELETE_NAME_EVENT: Final = "device.delete_name"
CANCEL_INVITATION_EVENT: Final = "token.revoke"
_EVENTS: Final = frozenset({LOCK_OUT_EVENT, UNLOCK_EVENT, DELETE_NAME_EVENT, CANCEL_INVITATION_EVENT})


@dataclass(kw_only=True)
class LoggedDecisions:
    """The outcome of an audit log.

    Attributes:
        lockouts: When each device was locked out; 0 if that was undone.
        nameless: The devices whose names were deleted.
        canceled: When each invitation was canceled, by its label.
    """

    lockouts: dict[str, Milliseconds] = field(default_factory=dict)
    nameless: set[str] = field(default_factory=set)
    canceled: dict[str, Milliseconds] = field(default_factory=dict)

    @classmethod
    def read(cls, state: Path, key: bytes) -> LoggedDecisions:
        """Read the log of the service with this public key. A log that fails its check ends no lockout."""
        report = read_log(state / LOG_FILE_NAME, key=key, entry_filter=lambda entry: entry.what in _EVENTS)
        logged = cls()
        for entry in report.entries:
            device, invitation = str(entry.about.get("id")), str(entry.about.get("token"))
            if entry.what == LOCK_OUT_EVENT:
                logged.lockouts[device] = entry.at
            elif entry.what == UNLOCK_EVENT and report.problem:
                logged.lockouts.pop(device, None)
            elif entry.what == UNLOCK_EVENT:
                logged.lockouts[device] = 0
            elif entry.what == DELETE_NAME_EVENT:
                logged.nameless.add(device)
            else:
                logged.canceled[invitation] = entry.at
        return logged

    def apply(self, store: EnrollmentStore) -> None:
        """Bring the registry's devices and invitations up to date, in the surrounding transaction."""
        for device, at in self.lockouts.items():
            if (stored := store.device(id=device)) is not None and bool(stored.locked_out) != bool(at):
                store.lock_out(device, at)
        for device in self.nameless:
            store.delete_name(device)
        for token in store.tokens():
            if token.label in self.canceled and not token.revoked:
                store.revoke_token(token.number, self.canceled[token.label])
