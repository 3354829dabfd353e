"""The fleet of docker-compose.yml, for tests that need a container engine."""

from __future__ import annotations

import functools
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgpack
import pytest

from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE

ROOT = Path(__file__).parents[3]
CONTAINERS = ROOT / "tests" / "containers"
PROJECT = "fleetfed-test"
DEVICES = tuple(f"{site}-device-{number}" for site in ("north", "south") for number in (1, 2, 3))
NORTH = DEVICES[:3]
_CONTRIBUTORS = """
import json, sys
from fleetfed.sdk.fleet import Fleet
fleet = Fleet("/etc/fleetfed/operator.toml")
print(json.dumps({each: fleet.request("round.contributors", round=int(each))["devices"] for each in sys.argv[1:]}))
"""


def run(*command: str, check: bool = True, timeout: float = 120, environment: dict[str, str] | None = None) -> str:
    """Run a command and return its output.

    If it fails, the test fails; without ``check`` it may fail, and the output includes stderr.
    """
    done = subprocess.run(
        command,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        env={**os.environ, **(environment or {})},
    )
    if check and done.returncode:
        pytest.fail(f"{' '.join(command)} exits {done.returncode}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}")
    return done.stdout + ("" if check else done.stderr)


@functools.cache
def compose_command() -> tuple[str, ...]:
    """Return the command of Compose v2 or else of v1; skip the test if neither is installed."""
    plugin = subprocess.run([require("docker"), "compose", "version"], capture_output=True, check=False)
    return (require("docker-compose"),) if plugin.returncode else ("docker", "compose")


def require_engine() -> None:
    """Skip the test unless a container engine is running."""
    if subprocess.run([require("docker"), "info"], capture_output=True, check=False).returncode:
        pytest.skip("no container engine is running")


class ComposeFleet:
    """Control and inspect the containers: six devices at two sites, and their cloud."""

    def __init__(self) -> None:
        self.began = 0.0
        self._ids: dict[str, str] = {}

    def compose(self, *arguments: str, timeout: float = 300) -> str:
        files = ("-f", "docker-compose.yml", "-f", str(CONTAINERS / "override.yml"))
        settings = {"BASE_IMAGE": "fleetfed-test/base", "PROMETHEUS_PORT": "19090"}
        return run(
            *compose_command(),
            "-p",
            PROJECT,
            *files,
            "--profile",
            "demo",
            *arguments,
            timeout=timeout,
            environment=settings,
        )

    def up(self) -> None:
        """Start the fleet, or replace the containers whose configuration has changed."""
        self.compose("up", "--detach", "--no-build")
        self._ids.clear()

    def container(self, service: str) -> str:
        if service not in self._ids:
            labels = f"label=com.docker.compose.project={PROJECT}", f"label=com.docker.compose.service={service}"
            (self._ids[service],) = run("docker", "ps", "-aq", "--filter", labels[0], "--filter", labels[1]).split()
        return self._ids[service]

    def inside(self, service: str, *command: str, check: bool = True) -> str:
        return run("docker", "exec", self.container(service), *command, check=check)

    def inspect(self, service: str) -> dict[str, Any]:
        (answer,) = json.loads(run("docker", "inspect", self.container(service)))
        return dict(answer)

    def operator(self, *command: str) -> Any:
        """The answer to ``fleetfed …`` of the operator."""
        return json.loads(self.inside("operator", "fleetfed", *command, "--json"))

    def round(self) -> dict[str, Any]:
        # On a busy machine, a coordinator that was killed needs longer to start than a command waits by default.
        answer: dict[str, Any] = self.operator("round", "status", "--timeout", "90")
        return answer

    def history(self, number: int) -> dict[str, Any] | None:
        """Return the results of a round; None until it is over."""
        return next((dict(row) for row in self.round()["history"] if row["round"] == number), None)

    def status(self, service: str) -> dict[str, Any]:
        """Return the status file of a device or a gateway."""
        return dict(json.loads(self.inside(service, "cat", "/var/lib/fleetfed/status.json")))

    def accepted(self, name: str) -> set[int]:
        """Return those of a device's last fifty rounds in which it got a receipt for its update."""
        return {row["round"] for row in self.status(name)["rounds"] if row["outcome"] == "accepted"}

    def has_open(self, gateway: str, number: int, *, since: float = 0.0) -> bool:
        """Return whether a gateway has reported this round after ``since``, in unix seconds."""
        status = self.status(gateway)
        return bool(status["round"] == number and status["updated"] > 1000 * since)

    def query(self, query: str) -> list[list[str]]:
        """Return the rows of a query of the coordinator's database."""
        rows = self.inside("postgres", "psql", "-U", "fleetfed", "-d", "fleetfed", "-AtF", " ", "-c", query)
        return [line.split(" ") for line in rows.splitlines()]

    def contributors(self, numbers: Iterable[int]) -> dict[int, list[str]]:
        """Return the devices that count in each of these rounds."""
        found = json.loads(self.inside("operator", "python3", "-c", _CONTRIBUTORS, *map(str, numbers)))
        return {int(number): names for number, names in found.items()}

    def latest(self) -> str:
        """Return the SHA-256 of the coordinator's latest version."""
        return str(self.operator("model", "show")["sha256"])

    def held(self, name: str) -> str:
        """Return the SHA-256 of the model file that a device uses."""
        path = f"/var/lib/fleetfed/models/{self.status(name)['model_sha256']}.tflite"
        return self.inside(name, "sha256sum", path, check=False).split()[0]

    def pause(self) -> None:
        """Pause the coordinator, and wait for the open round to end."""
        self.operator("round", "pause")
        self.until("no open round", lambda: self.round()["state"] == "paused")

    def open_round(self) -> int:
        """Open a round with no device of the north awake, after a pause; return its number when the site has it."""
        number = int(self.round()["round"]) + 1
        run("docker", "pause", *map(self.container, NORTH))
        self.operator("round", "resume")
        self.until("the plan at the site", lambda: self.has_open("north-gateway", number))
        return number

    def wake(self, *names: str) -> None:
        run("docker", "unpause", *map(self.container, names))

    def health(self, service: str) -> str:
        return str(self.inspect(service)["State"].get("Health", {}).get("Status", "none"))

    def services(self) -> list[str]:
        """Return the names of all services that have a container."""
        form = '{{.Label "com.docker.compose.service"}}'
        label = f"label=com.docker.compose.project={PROJECT}"
        return sorted(run("docker", "ps", "-a", "--filter", label, "--format", form).split())

    def awaited(self) -> dict[int, set[str]]:
        """Return the sites that each round waited for when it opened."""
        rows = self.query("select number, encode(awaited, 'hex') from rounds")
        gateways = {int(number): msgpack.unpackb(bytes.fromhex(packed)) for number, packed in rows}
        return {number: {name.removeprefix("g-") for name in names} for number, names in gateways.items()}

    def cut(self, site: str) -> None:
        """Disconnect a site's uplink: packets are lost, connections are not closed."""
        run("docker", "network", "disconnect", f"{PROJECT}_{site}-uplink", self.container(f"{site}-gateway"))

    def reconnect(self, site: str) -> None:
        run("docker", "network", "connect", f"{PROJECT}_{site}-uplink", self.container(f"{site}-gateway"))

    def kill(self, service: str) -> None:
        """Kill a container with SIGKILL, and start it again."""
        run("docker", "kill", "--signal", "KILL", self.container(service))
        run("docker", "start", self.container(service))

    def log(self, service: str) -> str:
        return run("docker", "logs", self.container(service), check=False)

    def until(self, what: str, condition: Callable[[], Any], seconds: float = 3 * PATIENCE) -> float:
        """Wait until a condition holds; return how long it took, in seconds."""
        began = time.monotonic()
        while not condition():
            if time.monotonic() - began > seconds:
                logs = "\n".join(f"--- {each}\n{self.log(each)[-2000:]}" for each in ("coordinator", "north-gateway"))
                pytest.fail(f"{what}: not within {seconds:.0f} s\n{logs}")
            time.sleep(0.2)
        return time.monotonic() - began
