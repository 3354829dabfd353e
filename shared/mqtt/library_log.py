"""The logger for paho-mqtt and aiomqtt. Without one, paho discards the reason why a socket failed."""

from __future__ import annotations

import logging
import re
from typing import Final

_log = logging.getLogger(__name__)

_HARMLESS_MESSAGE_PATTERNS: Final = (
    # The broker has answered a call that was canceled.
    r"Unexpected message ID",
    # An upload sends its chunks concurrently.
    r"There are \d+ pending publish calls",
    # The connection has already ended.
    r"Could not gracefully disconnect",
    # paho also raises the exception.
    r"Caught exception in",
)
_SOCKET_FAILURE_PATTERN: Final = r"(failed to receive|timeout) on socket"


class _Forwarder(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if re.match(_SOCKET_FAILURE_PATTERN, message):
            # The session reports the lost connection, and reconnects. This adds the cause.
            _log.info("%s", message)
        elif not any(re.match(pattern, message) for pattern in _HARMLESS_MESSAGE_PATTERNS):
            _log.warning("%s", message)


LIBRARY_LOG: Final = logging.getLogger(f"{__name__}.raw")
# Lower levels only trace packets.
LIBRARY_LOG.setLevel(logging.WARNING)
LIBRARY_LOG.addHandler(_Forwarder())
LIBRARY_LOG.propagate = False
