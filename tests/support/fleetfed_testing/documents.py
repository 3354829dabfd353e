"""Extract the commands and files from a document, and follow them as a reader would."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed.sdk.local.layout import free_port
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

    The machines of a guide become directories, and their services run in the foreground.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._invitation, self._invited = "", 0
        self._running: list[subprocess.Popen[bytes]] = []
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin",
            "OMP_NUM_THREADS": "1",
            "XDG_CONFIG_HOME": str(directory / "config"),
        }

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if error is not None:
            # pytest may delete the directory before anyone reads it.
            print(f"exit codes: {[process.poll() for process in self._running]}{self._logs()}")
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
        (self._directory / step.path).write_text(step.text)
        return ""

    def stop(self, machine: str) -> None:
        """Stop the services that run with ``--dir machine``."""
        self._stop(f"--dir {machine} ")

    def stop_devices(self) -> None:
        """Stop the process that runs the devices."""
        self._stop("fleetfed-device run ")

    def _stop(self, words: str) -> None:
        (process,) = (each for each in self._running if words in str(each.args))
        process.terminate()
        process.wait()
        self._running.remove(process)

    def _type(self, command: Command) -> str:
        line = str(command).replace("hub.example.org", "127.0.0.1")
        match command.words:
            case ("fleetfed", "init", *_):
                return self._run(f"{line} --port {free_port()} --broker-port {free_port()}")
            case ("fleetfed", "invite", "device", "--count", count):
                self._invitation, self._invited = self._run(line).split()[-1], int(count)
            case ("ssh", host, "sudo", "fleetfed", "join", "-", "<", file):
                self._serve(f"fleetfed join - --dir {host.partition('.')[0]} --run < {file}")
            case ("sudo", "fleetfed", "join", "INVITATION", "--data" | "--settings" as option, data):
                for number in range(self._invited):
                    self._run(f"fleetfed join {self._invitation} --dir board-{number} {option} {Path(data).name}")
                self._serve("fleetfed-device run --config board-*/device/device.toml")
            case words if {"run", "--run"} & set(words):
                self._serve(line.partition(" 2> ")[0])
            case _:
                return self._run(line)
        return ""

    def _serve(self, line: str) -> None:
        log = self.start(line)
        self._wait_until(lambda: b"connected to" in log.read_bytes())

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

    def start(self, line: str) -> Path:
        """Start a command without waiting for it; return the path of its log."""
        path = self._directory / f"{len(list(self._directory.glob('*.log')))}.log"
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

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        def exited() -> bool:
            return any(process.poll() is not None for process in self._running)

        wait_until(lambda: exited() or condition())
        assert not exited(), self._logs()

    def _logs(self) -> str:
        return "".join(
            f"\n--- {path.name}\n{path.read_text()[-3000:]}" for path in sorted(self._directory.glob("*.log"))
        )
