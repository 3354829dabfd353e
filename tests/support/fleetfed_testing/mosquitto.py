"""Mosquitto as a child process, with the settings that `fleetfed.broker.mosquitto` writes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import signal
import socket
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.mosquitto import probe_version, render_config
from fleetfed.shared.errors import ConfigError
from fleetfed_testing.programs import require

_START_SECONDS: Final = 15.0
_STOP_SECONDS: Final = 10.0
_TAIL: Final = 2000


class MosquittoProcess:
    """A Mosquitto child process with the interface of `EmbeddedBroker`.

    Attributes:
        port: TCP port of the listener, once started; the same after a restart.
    """

    def __init__(self, config: BrokerConfig, directory: Path | None = None) -> None:
        """Prepare a process without starting it.

        Args:
            config: as for the embedded broker.
            directory: where the configuration and the log go; a temporary one by default.
        """
        self._program = require("mosquitto")
        self._config = config
        self._owned: tempfile.TemporaryDirectory[str] | None = None
        if directory is None:
            self._owned = tempfile.TemporaryDirectory(prefix="fleetfed-mosquitto-")
            directory = Path(self._owned.name)
        self._directory = directory
        self._process: asyncio.subprocess.Process | None = None
        self.port = config.port

    @property
    def pid(self) -> int | None:
        """The process id while Mosquitto runs."""
        return self._process.pid if self._process is not None and self._process.returncode is None else None

    async def start(self) -> None:
        """Start Mosquitto and wait until it listens.

        Raises:
            ConfigError: it ends at once; the message has the end of its log.
        """
        version = await asyncio.to_thread(probe_version, self._program)
        self.port = self.port or _free_port(self._config.host)
        self._directory.mkdir(parents=True, exist_ok=True)
        conf = self._directory / "mosquitto.conf"
        conf.write_text(
            render_config(
                self._config,
                version=version,
                port=self.port,
                # A Mosquitto started by root would become the user `mosquitto`, who cannot read these keys.
                user=pwd.getpwuid(os.geteuid()).pw_name if os.geteuid() == 0 else None,
            )
        )
        with (self._directory / "mosquitto.log").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                self._program, "-c", str(conf), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=_environment()
            )
        await self._wait_until_listening()

    async def _wait_until_listening(self) -> None:
        assert self._process is not None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _START_SECONDS
        while loop.time() < deadline:
            if self._process.returncode is not None:
                raise ConfigError(f"mosquitto ended with status {self._process.returncode}:\n{self.log_tail()}")
            try:
                _, writer = await asyncio.open_connection(self._config.host, self.port)
            except OSError:
                await asyncio.sleep(0.02)
                continue
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()
            # Another program may listen on the port, and then Mosquitto ends with "Address already in use".
            await asyncio.sleep(0.05)
            if self._process.returncode is None:
                return
        await self.kill()
        raise ConfigError(f"mosquitto does not listen on port {self.port}:\n{self.log_tail()}")

    async def stop(self) -> None:
        """Stop Mosquitto gracefully; durable state is kept."""
        await self._end(signal.SIGTERM)
        if self._owned is not None:
            self._owned.cleanup()
            self._owned = None

    async def kill(self) -> None:
        """Kill Mosquitto to simulate a crash; `start` may follow."""
        await self._end(signal.SIGKILL)

    async def _end(self, how: signal.Signals) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(how)
        try:
            await asyncio.wait_for(process.wait(), _STOP_SECONDS)
        except TimeoutError:
            process.kill()
            await process.wait()

    def reload(self) -> None:
        """Make Mosquitto read the ACL, certificates and revocation list again."""
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(signal.SIGHUP)

    def log_tail(self) -> str:
        """Return the end of Mosquitto's log."""
        try:
            data = (self._directory / "mosquitto.log").read_bytes()
        except OSError:
            return "(no log)"
        return data[-_TAIL:].decode(errors="replace").strip() or "(the log is empty)"


def _environment() -> Mapping[str, str]:
    return {key: value for key, value in os.environ.items() if key in {"PATH", "HOME", "LANG", "TZ", "LD_LIBRARY_PATH"}}


def _free_port(host: str) -> int:
    family = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, 0))
        port: int = sock.getsockname()[1]
        return port
