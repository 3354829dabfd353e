"""Notifications to systemd: sd_notify(3) without libsystemd, one datagram per message.

Outside of systemd, or in a unit that is not ``Type=notify``, everything here does nothing.

A unit with ``Type=notify`` and ``WatchdogSec=`` is *activating* until `Notifier.ready`, and killed when
`Notifier.alive` stops. Until it is ready, `alive` asks for more time to start instead. So a service can wait a day for
its broker, but one that hangs during startup still times out.

::

    notifier = Notifier()
    task = asyncio.create_task(run_watchdog(notifier))
    ...
    notifier.ready("connected")      # any thread, as often as it likes
    ...
    notifier.stopping()
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

_log = logging.getLogger(__name__)

_HEARTBEATS_PER_WATCHDOG_TIMEOUT: Final = 3
"""With three heartbeats per timeout, one may be late and one may be lost."""
_MAX_STATUS_CHARACTERS: Final = 200


class Condition(StrEnum):
    """A label for programs, with which a service's status text begins.

    systemd also has ``ERRNO=`` for this, but forgets it at every ``daemon-reload``.
    """

    WORKING = "working"
    NOT_CONNECTED = "offline"
    STATE_UNUSABLE = "unusable"
    """The service cannot read or write its state, so it takes part in no round."""


def parse_status(status: str) -> tuple[Condition | None, str]:
    """Split a unit's ``StatusText`` into its label and its text. The label is None if the service has sent none."""
    label, _, text = status.partition(": ")
    if label not in tuple(Condition):
        return None, status
    return Condition(label), text


class Notifier:
    """Sender of notifications to systemd.

    Args:
        environ: the environment, in which systemd sets ``NOTIFY_SOCKET``, ``WATCHDOG_USEC`` and ``WATCHDOG_PID``.

    Attributes:
        interval: seconds between two calls of `alive`; None if systemd does not expect them.
    """

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = _address(environ.get("NOTIFY_SOCKET", ""))
        self._usec = _watchdog_usec(environ) if self._address else 0
        self.interval: float | None = self._usec / _HEARTBEATS_PER_WATCHDOG_TIMEOUT / 1e6 if self._usec else None
        self._ready = False

    def ready(self, text: str, condition: Condition = Condition.WORKING) -> None:
        """Report that the service is ready. Later calls only update the text for ``systemctl status``."""
        self._send(*(() if self._ready else ("READY=1",)), _status(text, condition))
        self._ready = True

    def status(self, text: str, condition: Condition) -> None:
        """Set the text for ``systemctl status``: one line of at most 200 characters."""
        self._send(_status(text, condition))

    def alive(self) -> None:
        """Report that the event loop is running. Call this every `interval`, from the loop itself."""
        if self.interval is not None:
            self._send("WATCHDOG=1" if self._ready else f"EXTEND_TIMEOUT_USEC={self._usec}")

    def stopping(self) -> None:
        """Report that a clean stop has begun."""
        self._send("STOPPING=1")

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        try:
            # Use a new socket each time. Notifications are rare, and systemd may have been replaced in between.
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.setblocking(False)
                channel.sendto("\n".join(lines).encode(), self._address)
        except OSError as error:
            # The watchdog acts on missing notifications automatically, so a log line is enough.
            _log.warning("cannot notify systemd, which may restart this service: %s", error)


async def run_watchdog(notifier: Notifier) -> None:
    """Call `alive` from the running event loop until cancelled; return at once if systemd does not expect it."""
    # Imported late, so that a device, which has no event loop, does not load one for this.
    import asyncio

    while notifier.interval is not None:
        notifier.alive()
        await asyncio.sleep(notifier.interval)


def _address(text: str) -> str:
    """Return a path, or a name in the abstract namespace, which is written with ``@``."""
    if text.startswith("@"):
        return "\0" + text[1:]
    return text if text.startswith("/") else ""


def _watchdog_usec(environ: Mapping[str, str]) -> int:
    """Return systemd's watchdog timeout in microseconds, or 0 if there is none."""
    text = environ.get("WATCHDOG_USEC", "")
    pid = environ.get("WATCHDOG_PID", "")
    # Child processes inherit the watchdog variables of their parent, so ignore them if the PID differs.
    if not text.isdecimal() or (pid and pid != str(os.getpid())):
        return 0
    return int(text)


def _status(text: str, condition: Condition) -> str:
    line = " ".join(text.split())[:_MAX_STATUS_CHARACTERS]
    return f"STATUS={condition}: {line}"
