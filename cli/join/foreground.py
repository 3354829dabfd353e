"""Run services without systemd, as a container does."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence

from fleetfed.cli.join.services import LocalService


def run(services: Sequence[LocalService]) -> int:
    """Run services until one exits, or until SIGTERM or SIGINT; return the exit code."""
    commands = [service.command() for service in services]
    if len(commands) == 1:
        os.execv(commands[0][0], commands[0])  # noqa: S606 - our own program
    children: list[subprocess.Popen[bytes]] = []
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for command in commands:
            children.append(subprocess.Popen(command))
        while True:
            # As PID 1 in a container, this process also reaps orphans. Only the exit of a service ends the loop.
            pid, status = os.wait()
            if any(child.pid == pid for child in children):
                return max(1, os.waitstatus_to_exitcode(status))
    except KeyboardInterrupt:
        return 0
    finally:
        # Stop in reverse order, because a gateway needs its broker to announce its shutdown.
        for child in reversed(children):
            child.terminate()
            child.wait()
