"""Extract the commands and files from a document, and follow them as a reader would."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed_testing.waiting import PATIENCE, wait_until

ROOT: Final = Path(__file__).parents[3]
_BLOCK: Final = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_FILE: Final = re.compile(r"# (\S+\.(?:toml|py))\b")


@dataclass(frozen=True, slots=True)
class File:
    """A configuration file or a script, named by a comment in its first line."""

    path: str
    text: str


@dataclass(frozen=True, slots=True)
class Command:
    """One line of a shell, and its words without the comment."""

    words: tuple[str, ...]
    line: str

    def __str__(self) -> str:
        return self.line


def steps(document: Path, *, first: str = "", last: str = "") -> Iterator[File | Command]:
    """Yield what a reader types, in order.

    Args:
        document: a Markdown file.
        first, last: the headings to begin at and to stop before; by default all of the document.
    """
    text = document.read_text()
    if first:
        text = text[text.index(f"\n{first}\n") :]
    if last:
        text = text[: text.index(f"\n{last}\n")]
    for language, block in _BLOCK.findall(text):
        if language in ("toml", "python") and (named := _FILE.match(block)):
            yield File(named[1], block)
        elif not language:
            for line in block.replace("\\\n", " ").splitlines():
                lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
                lexer.whitespace_split = True
                try:
                    words = tuple(lexer)
                except ValueError:
                    # Not a command: a diagram or a sample of output.
                    continue
                if words:
                    yield Command(words, line)


class Reader:
    """Follows a document in one directory on this machine, and stops its processes at the end of a ``with`` block.

    Args:
        directory: the working directory of all commands.
        port: replaces the broker's default port.
    """

    def __init__(self, directory: Path, *, port: int = 8883) -> None:
        self._directory = directory
        self._port = port
        self._running: list[subprocess.Popen[bytes]] = []
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin",
            "OMP_NUM_THREADS": "1",
        }
        self._mosquitto = shutil.which("mosquitto", path=self._environment["PATH"]) is not None

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self._running):
            process.send_signal(signal.SIGTERM)
        for process in self._running:
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def follow(self, step: File | Command) -> str:
        """Write a file or run a command; return the command's output unless it keeps running."""
        if isinstance(step, Command):
            return self._type(step)
        text = step.text.replace("port = 8883", f"port = {self._port}")
        text = text.replace('host = "mqtt.example.org"', f'host = "localhost"\nport = {self._port}')
        (self._directory / step.path).write_text(text)
        return ""

    def _type(self, command: Command) -> str:
        line = str(command).replace("mqtt.example.org", "localhost").replace("192.168.1.10", "127.0.0.1")
        if "coordinator init" in line:
            line += f" --port {self._port}"
        match command.words[0]:
            case "scp":
                # Both machines share the directory.
                pass
            case "chown" if os.geteuid() != 0 or not self._mosquitto:
                pass
            case "kill":
                # The documented command would signal every Mosquitto on this machine.
                self._running[0].send_signal(signal.SIGHUP)
            case "mosquitto":
                self._start_broker(line)
            case _ if "--keep" in command.words:
                # After its rounds, the command explains how to stop it.
                log = self._start(line)
                self._wait_until(lambda: b"Ctrl-C" in log.read_bytes())
            case _ if "run" in command.words:
                log = self._start(line)
                # A service that starts before its broker connects only after a later step.
                if len(self._running) > 1:
                    self._wait_until(lambda: b"connected to" in log.read_bytes())
            case _:
                return self._run(line)
        return ""

    def _run(self, line: str) -> str:
        done = subprocess.run(
            line,
            shell=True,
            cwd=self._directory,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}{self._logs()}"
        return done.stdout

    def _start(self, line: str) -> Path:
        path = self._directory / f"{len(self._running)}.log"
        with path.open("wb") as log:
            process = subprocess.Popen(
                ["/bin/sh", "-c", f"exec {line}"],
                cwd=self._directory,
                env=self._environment,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        self._running.append(process)
        return path

    def _start_broker(self, line: str) -> None:
        if not self._mosquitto:
            # The embedded broker stands in, without the settings that need Mosquitto.
            config = self._directory / "broker" / "broker.toml"
            config.write_text(re.sub(r"(?m)^host = .*$", "", config.read_text()))
            line = "fleetfed broker run -c broker/broker.toml"
        elif os.geteuid() == 0:
            # The user that Mosquitto would switch to cannot read the directory of a test.
            with (self._directory / "broker" / "mosquitto.conf").open("a") as file:
                file.write("user root\n")
        self._start(line)
        self._wait_until(self._broker_listens)

    def _broker_listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("localhost", self._port)) == 0

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        def exited() -> bool:
            return any(process.poll() is not None for process in self._running)

        wait_until(lambda: exited() or condition())
        assert not exited(), self._logs()

    def _logs(self) -> str:
        return "".join(
            f"\n--- {path.name}\n{path.read_text()[-3000:]}" for path in sorted(self._directory.glob("*.log"))
        )
