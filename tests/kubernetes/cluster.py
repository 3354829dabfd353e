"""A Kubernetes node in a container, and an operator and three devices outside it."""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.containers import ROOT, TAG, image, remove, run, wait_for

NODE = "fleetfed-node"
"""The name of the node's container and of its network."""
DEVICES = tuple(f"{NODE}-device-{number}" for number in (1, 2, 3))
PROGRAMS = ROOT / ".kubernetes"
_RIGHTS = (
    *(f"--cap-add={each}" for each in ("SYS_ADMIN", "NET_ADMIN", "SYS_PTRACE")),
    *(f"--security-opt={each}=unconfined" for each in ("seccomp", "apparmor", "systempaths")),
)


class Cluster:
    """Controls node.sh.

    Attributes:
        directory: The operator's directory. The node's logs are in ``share`` below it.
        secret: The password of the API server, PostgreSQL and S3.
        address: The node's IP address.
    """

    def __init__(self, directory: Path) -> None:
        self.directory, self.secret, self.address = directory, secrets.token_hex(16), ""
        self._share = directory / "share"

    def start(self) -> None:
        self._share.mkdir()
        run("docker", "network", "create", "--internal", NODE)
        run(
            *("docker", "run", "--detach", "--init", "--cgroupns=private", *_RIGHTS, "--tmpfs=/run:exec"),
            *(f"--name={NODE}", f"--network={NODE}", "--hostname=node", "--volume=/var/lib"),
            *(f"--env=SECRET={self.secret}", f"--env=PROGRAMS={PROGRAMS}", f"--volume={PROGRAMS}:{PROGRAMS}:ro"),
            *(f"--volume={self._share}:/share", f"--volume={Path(__file__).with_name('node.sh')}:/node.sh:ro"),
            *(image("node"), "bash", "/node.sh"),
        )
        self.address = run("docker", "exec", NODE, "hostname", "-i").strip()
        wait_for("the node", (self._share / "ready").exists, lambda: run("docker", "logs", NODE, check=False))
        load = f'docker save "$@" | docker exec -i {NODE} ctr -n k8s.io images import -'
        run("sh", "-c", load, "sh", *map(image, ("pause", "gateway", "coordinator")), timeout=1800)

    def stop(self) -> None:
        remove(NODE, *DEVICES)
        run("docker", "network", "rm", NODE, check=False)

    def kubectl(self, namespace: str, *arguments: str, check: bool = True) -> str:
        files = f"--kubeconfig={self._share}/kubeconfig", f"--cache-dir={self.directory}/cache"
        return run(str(PROGRAMS / "bin" / "kubectl"), *files, "-n", namespace, *arguments, check=check, timeout=900)

    def apply(self, namespace: str, name: str, *, standby: bool = False) -> None:
        """Apply a file of deploy/kubernetes, with the tests' images."""
        text = (ROOT / "deploy" / "kubernetes" / name).read_text().replace(":0.6.0", f":{TAG}")
        (self.directory / name).write_text(text.replace("# standby: ", "") if standby else text)
        self.kubectl(namespace, "apply", "-f", str(self.directory / name))

    def expose(self, namespace: str, service: str, number: int) -> str:
        """Give a Service an address on the node's network, as a load balancer's controller does, and return it."""
        address = f"{self.address.rpartition('.')[0]}.{number}"
        run("docker", "exec", NODE, "ip", "address", "add", f"{address}/32", "dev", "eth0")
        status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
        self.kubectl(namespace, "patch", "service", service, "--subresource=status", "--patch", status)
        return address

    def add_secret(self, namespace: str, name: str, key: str, text: str) -> None:
        (self.directory / key).write_text(text)
        self.kubectl(namespace, "create", "secret", "generic", name, f"--from-file={self.directory / key}")

    def wait_until_ready(self, namespace: str) -> None:
        """Wait until every pod of the namespace's StatefulSet is up to date and ready."""
        command = "rollout", "status", "statefulset", "--timeout=10s"
        self.until(f"the pods of {namespace}", lambda: "complete" in self.kubectl(namespace, *command, check=False))

    def pods(self) -> list[dict[str, Any]]:
        return list(json.loads(self.kubectl("default", "get", "pods", "--all-namespaces", "-o=json"))["items"])

    def operator(self, *command: str) -> Any:
        """Run ``fleetfed`` on this machine, and return its answer. A failure shows the pods' logs."""
        config = {"FLEETFED_CONFIG": str(self.directory / "operator.toml")}
        try:
            return json.loads(run(sys.executable, "-m", "fleetfed.cli", *command, "--json", environment=config))
        except pytest.fail.Exception:
            print(self._logs())
            raise

    def round(self) -> Any:
        return self.operator("round", "status", "--timeout=90")

    def until(self, what: str, condition: Callable[[], object]) -> float:
        return wait_for(what, condition, self._logs)

    def _logs(self) -> str:
        logs = [self.kubectl("default", "events", "--all-namespaces", "--types=Warning")[-3000:]]
        for pod in (each["metadata"] for each in self.pods()):
            logs += [
                f"--- {pod['name']}",
                self.kubectl(pod["namespace"], "logs", "--tail=20", pod["name"], check=False),
            ]
        return "\n".join([*logs, "--- device", run("docker", "logs", "--tail=20", DEVICES[0], check=False)])
