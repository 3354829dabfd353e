"""Download the coordinator's audit log."""

from __future__ import annotations

from pathlib import Path

from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.audit.log import FILE_NAME_PATTERN
from fleetfed.shared.control.commands import ListAudit
from fleetfed.shared.system.files import write_atomic


async def download_audit_log(client: ControlClient, directory: Path) -> None:
    """Copy the current log and the earlier ones to ``directory``, each with its signed head.

    Raises:
        NoAnswerError, RejectedError: As for `ControlClient.ask`.
    """
    # Sorting downloads each head before its log, so the log covers the head even if it grows meanwhile.
    for name in sorted(filter(FILE_NAME_PATTERN.fullmatch, (await client.ask(ListAudit())).files)):
        content = bytearray()
        while part := (await client.ask(ListAudit(file=name, offset=len(content)))).data:
            content += part
        write_atomic(directory / name, bytes(content))
