"""Serve the audit log's files unmodified, so that a reader can verify them on another machine."""

from __future__ import annotations

from fleetfed.shared.audit.log import AuditLog
from fleetfed.shared.control.commands import ListAudit
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import AuditPart
from fleetfed.shared.wire import limits


def audit_part(log: AuditLog, command: ListAudit) -> AuditPart:
    """Return the names of the log's files, or a part of one file."""
    files = {path.name: path for path in log.files()}
    if not command.file:
        return AuditPart(files=tuple(files))
    if command.file not in files:
        raise CommandError("no_such_file", f"the audit log has no file {command.file}. List its files again.")
    try:
        with files[command.file].open("rb") as file:
            file.seek(command.offset)
            return AuditPart(data=file.read(limits.FILE_BYTES_PER_COMMAND))
    except OSError as error:
        raise CommandError("storage", f"cannot read {command.file}: {error.strerror}") from error
