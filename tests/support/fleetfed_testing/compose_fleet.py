"""The fleet of docker-compose.yml, for tests that need a container engine."""

from __future__ import annotations

import functools
import ipaddress
import json
import subprocess
from collections.abc import Callable, Iterable
from typing import Any

import msgpack

from fleetfed_testing.containers import HOME, TAG, image, remove, run, start_device, wait_for
from fleetfed_testing.programs import require

PROJECT = "fleetfed-compose"
PORTS = {"HUB_PORT": "28443", "BROKER_PORT": "28883", "DASHBOARD_PORT": "28765", "PROMETHEUS_PORT": "29090"}
MAIN = ("device-1", "device-2", "device-3")
SERVICES = ("operator", "hub", "coordinator", *MAIN)
NORTH = tuple(f"north-{each}" for each in MAIN)
DEVICES = (*MAIN, *NORTH)
_OUTSIDE = ("visitor", "north-gateway", *NORTH)
"""Containers that `docker run` starts. They reach the hub only through its published ports."""
_SITE_NETWORK = f"{PROJECT}-north"
_QUERY = f"""
import json, sqlite3, sys
print(json.dumps(sqlite3.connect("{HOME}/coordinator/state/coordinator.db").execute(sys.argv[1]).fetchall()))
"""
_CONTRIBUTORS = """
import json, sys
from fleetfed.sdk.fleet import Fleet
fleet = Fleet()
print(json.dumps({each: fleet.request("round.contributors", round=int(each))["devices"] for each in sys.argv[1:]}))
"""


@functools.cache
def compose_command() -> tuple[str, ...]:
    """Return the command of Compose v2 or else of v1; skip the test if neither is installed."""
    plugin = subprocess.run([require("docker"), "compose", "version"], capture_output=True, check=False)
    return (require("docker-compose"),) if plugin.returncode else ("docker", "compose")


class ComposeFleet:
    """Control and inspect the containers of the Compose file, and those of a second site outside it."""

    def __init__(self) -> None:
        self._ids = {name: f"{PROJECT}-{name}" for name in _OUTSIDE}
        subnet = run("docker", "network", "inspect", "bridge", "--format={{(index .IPAM.Config 0).Subnet}}").strip()
        host = str(ipaddress.ip_network(subnet)[1])
        self._environment = PORTS | {"FLEETFED_HUB": host, "FLEETFED_TAG": TAG, "BASE_IMAGE": image("base")}

    def compose(self, *arguments: str) -> str:
        options = "-p", PROJECT, "-f", "docker-compose.yml", "-f", "tests/containers/override.yml", "--profile", "demo"
        self._ids = {name: self._ids[name] for name in _OUTSIDE}
        return run(*compose_command(), *options, *arguments, timeout=1800, environment=self._environment)

    def up(self, *options: str) -> None:
        """Start the fleet, and wait until the operator has reached the coordinator."""
        self.compose("up", "--detach", *options)
        self.until("the dashboard", lambda: "The dashboard is at" in self.log("operator"))

    def remove(self) -> None:
        """Delete all containers, volumes and networks."""
        remove(*map(self.container, _OUTSIDE))
        run("docker", "network", "rm", _SITE_NETWORK, check=False)
        self.compose("--profile", "monitoring", "down", "--volumes", "--remove-orphans", "--timeout=1")

    def add_north(self) -> None:
        """Start a site with its own broker and three devices. The engine's default network is its uplink."""
        gateway = self.container("north-gateway")
        file = self.operator("invite", "gateway", "--site=north", "--broker", gateway)["file"]
        run("docker", "network", "create", "--internal", _SITE_NETWORK)
        run(
            *("docker", "run", "--detach", "--name", gateway, "--env", "FLEETFED_INVITATION", image("gateway")),
            environment={"FLEETFED_INVITATION": self.inside("operator", "cat", file)},
        )
        run("docker", "network", "connect", _SITE_NETWORK, gateway)
        invitation = self.operator("invite", "device", "--site=north", "--count=3")["invitation"]
        for part, name in enumerate(map(self.container, NORTH), 1):
            start_device(name, invitation, part=part)
            run("docker", "network", "connect", _SITE_NETWORK, name)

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
        role = "gateway" if service == "north-gateway" else "device"
        return dict(json.loads(self.inside(service, "cat", f"{HOME}/{role}/state/status.json")))

    def member(self, device: str) -> str:
        """Return the ID of the device in a container."""
        return str(json.loads(self.inside(device, "cat", f"{HOME}/device/joined.json"))["id"])

    def wait_for_round(self, contributors: int) -> float:
        """Wait for the end of a round that opens from now on and has this many contributors."""
        before = self.round()["round"]
        return self.until(
            f"a round of {contributors} devices",
            lambda: any(
                row["round"] > before and row["contributors"] == contributors for row in self.round()["history"]
            ),
        )

    def accepted(self, name: str) -> set[int]:
        """Return those of a device's last fifty rounds in which it got a receipt for its update."""
        return {row["round"] for row in self.status(name)["rounds"] if row["outcome"] == "accepted"}

    def has_open(self, gateway: str, number: int, *, since: float = 0.0) -> bool:
        """Return whether a gateway has reported this round after ``since``, in unix seconds."""
        status = self.status(gateway)
        return bool(status["round"] == number and status["updated"] > 1000 * since)

    def query(self, query: str) -> list[list[Any]]:
        """Return the rows of a query of the coordinator's database."""
        return list(json.loads(self.inside("coordinator", "python3", "-c", _QUERY, query)))

    def contributors(self, numbers: Iterable[int]) -> dict[int, list[str]]:
        """Return the devices that count in each of these rounds."""
        found = json.loads(self.inside("operator", "python3", "-c", _CONTRIBUTORS, *map(str, numbers)))
        return {int(number): names for number, names in found.items()}

    def latest(self) -> str:
        """Return the SHA-256 of the coordinator's latest version."""
        return str(self.operator("model", "show")["sha256"])

    def held(self, name: str) -> str:
        """Return the SHA-256 of the model file that a device uses."""
        path = f"{HOME}/device/state/models/{self.status(name)['model_sha256']}.tflite"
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

    def is_ready(self, service: str) -> bool:
        """Whether `fleetfed join --check` passes in a container. The health check only tests that it is alive."""
        script = f"fleetfed join --check --dir {HOME} >/dev/null 2>&1 && echo passed"
        return self.inside(service, "sh", "-c", script, check=False).strip() == "passed"

    def awaited(self) -> dict[int, set[str]]:
        """Return the sites that each round waited for when it opened."""
        rows = self.query("select number, hex(awaited) from rounds")
        gateways = {int(number): msgpack.unpackb(bytes.fromhex(packed)) for number, packed in rows}
        return {number: {name.removeprefix("g-") for name in names} for number, names in gateways.items()}

    def cut(self) -> None:
        """Disconnect the north's uplink: packets are lost, connections are not closed."""
        run("docker", "network", "disconnect", "bridge", self.container("north-gateway"))

    def reconnect(self) -> None:
        run("docker", "network", "connect", "bridge", self.container("north-gateway"))

    def kill(self, service: str) -> None:
        """Kill a container with SIGKILL, and start it again."""
        run("docker", "kill", "--signal", "KILL", self.container(service))
        run("docker", "start", self.container(service))

    def log(self, service: str) -> str:
        return run("docker", "logs", self.container(service), check=False)

    def until(self, what: str, condition: Callable[[], object]) -> float:
        """Wait until a condition holds; return how long it took, in seconds."""
        names = *SERVICES[:4], *_OUTSIDE[:3]
        return wait_for(what, condition, lambda: "\n".join(f"--- {each}\n{self.log(each)[-2000:]}" for each in names))
