"""Run the embedded broker in a process of its own."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

from fleetfed_testing.waiting import PATIENCE

from tests.broker.certificates import Authority


class EmbeddedProcess:
    """``fleetfed broker run`` as a separate process."""

    def __init__(self, directory: Path, authority: Authority, extra: str = "") -> None:
        self.path = directory / "broker.toml"
        files = authority.server_files()
        self.extra = extra
        self.port = 0
        self.files = files
        self.process: asyncio.subprocess.Process | None = None

    def write(self) -> None:
        self.path.write_text(
            f"port = {self.port}\n{self.extra}\n"
            f'[tls]\nca = "{self.files.ca}"\ncert = "{self.files.cert}"\nkey = "{self.files.key}"\n'
        )

    async def start(self) -> None:
        self.write()
        self.process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "fleetfed.cli",
            "broker",
            "run",
            "--config",
            str(self.path),
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout is not None
        line = (await asyncio.wait_for(self.process.stdout.readline(), PATIENCE)).decode()
        assert line.startswith("listening on 127.0.0.1:"), line
        self.port = int(line.rpartition(":")[2])

    async def end(self, how: signal.Signals) -> int:
        assert self.process is not None
        self.process.send_signal(how)
        _, code = await self.process.communicate(), await self.process.wait()
        return code

    async def stop(self) -> None:
        if self.process is not None and self.process.returncode is None:
            assert await self.end(signal.SIGTERM) == 0
