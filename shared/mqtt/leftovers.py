"""Remember a process's temporary subscriptions, so that the next process can end them.

The broker keeps a session's subscriptions when its process dies during a download, and MQTT cannot list them. They
would count against `limits.MAX_SUBSCRIPTIONS`. The file exists only while there are temporary subscriptions, and is
written without fsync. If the file is lost, `Session` falls back to a clean start once the broker rejects a
subscription.
"""

from __future__ import annotations

import contextlib
import logging
import re
from pathlib import Path
from typing import Final

from fleetfed.shared.system.files import overwrite
from fleetfed.shared.wire import limits

_log = logging.getLogger(__name__)
FILE_NAME: Final = "subscriptions.txt"
_TOPIC_PATTERN: Final = re.compile(rb"^[a-z0-9_/-]{1,256}$", re.MULTILINE)


def read(directory: Path | None) -> set[str]:
    """Return the topics that the last process left in this state directory; corrupt lines are skipped."""
    if directory is not None:
        with contextlib.suppress(OSError):
            lines = _TOPIC_PATTERN.findall((directory / FILE_NAME).read_bytes())
            return {line.decode() for line in lines[: 2 * limits.MAX_SUBSCRIPTIONS]}
    return set()


def write(directory: Path | None, topics: set[str]) -> None:
    """Replace the topics stored in this state directory. A failure to write is only logged."""
    if directory is None:
        return
    try:
        if topics:
            overwrite(directory / FILE_NAME, "\n".join(topics).encode())
        else:
            (directory / FILE_NAME).unlink(missing_ok=True)
    except OSError as error:
        _log.debug("cannot write %s, so the next process may need a clean start: %s", directory / FILE_NAME, error)
