"""Run the fleet in a directory, through the commands of whichever FleetFed this Python imports."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from fleetfed_testing.waiting import PATIENCE

_COMMAND_BY_FILE = {
    "broker/broker.toml": "cli broker run --config",
    "coordinator/coordinator.toml": "cli coordinator run --config",
    "g-*/gateway.toml": "gateway run --config",
    "*/device.toml": "device run --config",
}


def read_json(path):
    """Return a file's content, or an empty table if there is no file yet."""
    return json.loads(path.read_bytes()) if path.exists() else {}


def task_directory(state, task):
    return state if task == "default" else state / "tasks" / task


class Processes:
    """The processes of one fleet. Those that still run are stopped at the end of a ``with`` block."""

    def __init__(self, directory, environment=None):
        self.directory = directory
        self._logs = directory / "logs"
        self._logs.mkdir(exist_ok=True)
        self._running = {}
        own = {"XDG_CONFIG_HOME": str(self._logs), "OMP_NUM_THREADS": "1", "FLEETFED_CACHE": ""}
        if (directory / "passphrase").exists():
            own["FLEETFED_PASSPHRASE_FILE"] = str(directory / "passphrase")
        self._environment = os.environ | own | (environment or {})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()

    def python(self, *words, cwd="."):
        """Run Python, which must succeed, and return its output."""
        done = subprocess.run(
            [sys.executable, "-P", *words],
            cwd=self.directory / cwd,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
        )
        assert done.returncode == 0, f"{' '.join(words)}\n{done.stdout}{done.stderr}\n{self._ends_of_logs()}"
        return done.stdout

    def run(self, line, cwd="."):
        """Run a `fleetfed` command, and return its output."""
        return self.python("-m", "fleetfed.cli", *line.split(), cwd=cwd)

    def ask(self, line, task="default"):
        """Give an operator's command, and return the coordinator's answer."""
        return json.loads(self.run(f"{line} --task {task} --timeout {PATIENCE} --json"))

    def start(self, name, line):
        """Start ``python -m fleetfed.LINE``."""
        with (self._logs / f"{name}.log").open("wb") as log:
            self._running[name] = subprocess.Popen(
                [sys.executable, "-P", "-m", *f"fleetfed.{line}".split()],
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def start_local(self, *, without=()):
        """Start the members of a directory like that of `fleetfed demo`."""
        for pattern, command in _COMMAND_BY_FILE.items():
            for path in sorted(self.directory.glob(pattern)):
                if path.parent.name not in without:
                    self.start(path.parent.name, f"{command} {path.relative_to(self.directory)}")

    def start_joined(self, *names):
        """Start the services that `fleetfed join --dir NAME` has installed."""
        for name in names:
            self.start(name, f"cli join --dir {name} --run")

    def freeze(self, *names):
        """Suspend processes until they are stopped."""
        for name in names:
            self._running[name].send_signal(signal.SIGSTOP)

    def stop(self, *names):
        """Stop some processes, or all of them, the latest first."""
        for name in names or reversed(list(self._running)):
            process = self._running.pop(name)
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)
            try:
                process.wait(PATIENCE)
            finally:
                process.kill()

    def log(self, name):
        return (self._logs / f"{name}.log").read_text(errors="replace")

    def _ends_of_logs(self):
        names = sorted(path.stem for path in self._logs.glob("*.log"))
        return "\n".join(line for name in names for line in (f"--- {name}", *self.log(name).splitlines()[-8:]))

    def wait(self, what, condition):
        """Return the first true value of ``condition()``. Fail if it takes too long, or if a process ends."""
        deadline = time.monotonic() + PATIENCE
        while not (found := condition()):
            ended = [name for name, process in self._running.items() if process.poll() is not None]
            assert not ended, f"{ended} ended before {what}\n{self._ends_of_logs()}"
            assert time.monotonic() < deadline, f"waited in vain for {what}\n{self._ends_of_logs()}"
            time.sleep(0.05)
        return found

    def finished_rounds(self, last, task="default"):
        """Wait until round ``last`` has ended, and return the history by round."""

        def history():
            rows = {row["round"]: row for row in self.ask("round status", task)["history"]}
            return last in rows and rows

        return self.wait(f"the end of round {last}", history)

    def train(self, rounds, task="default", options=""):
        """Run rounds that must all make a version, and return their rows of the history."""
        before = self.ask("round status", task)["round"]
        self.ask(f"round start --rounds {rounds} {options}", task)
        history = self.finished_rounds(before + rounds, task)
        rows = [history[before + 1 + n] for n in range(rounds)]
        assert all(row.get("version") for row in rows), f"{rows}\n{self._ends_of_logs()}"
        self.wait("the end of the run", lambda: self.ask("round status", task)["state"] in ("finished", "paused"))
        return rows

    def release(self, version, states, task="default"):
        """Release a version, and wait until the devices with these state directories give it to applications."""
        self.ask(f"release promote {version}", task)
        files = [task_directory(Path(self.directory, state), task) / "release" / "model.json" for state in states]
        self.wait(f"release {version}", lambda: all(read_json(file).get("version") == version for file in files))
