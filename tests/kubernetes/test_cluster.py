"""Covers deploy/kubernetes on a real kubelet, in the steps of the guides. The tests run in order on one cluster."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator

import pytest
from fleetfed_testing.containers import DIGITS, HOME, build, build_standin, run, start_device
from fleetfed_testing.runtime_report import DESCRIBE_RUNTIME

from tests.kubernetes.cluster import DEVICES, NODE, PROGRAMS, Cluster

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]

CLOUD, HUB, NORTH = "fleetfed", "fleetfed-hub", "fleetfed-north"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if not PROGRAMS.exists():
        pytest.skip("needs the programs that `make test-kubernetes` installs")
    build("gateway", "device", "coordinator")
    build_standin("node")
    build_standin("pause")
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    cluster.stop()
    try:
        cluster.start()
        deploy(cluster)
        yield cluster
    finally:
        cluster.stop()


def deploy(cluster: Cluster) -> None:
    """Start the hub, the coordinator, the site north and its devices."""
    here = cluster.directory
    cluster.apply(HUB, "hub.yaml")
    cluster.apply(CLOUD, "coordinator.yaml")
    model = "--model=digits", f"--validation={DIGITS}/validation.npz", "--minimum-cohort=3"
    cluster.operator("init", "acme", "--hub", cluster.expose(HUB, "hub", 100), *model, f"--dir={here}", f"--out={here}")
    # Somebody who types the guide's commands is slower than the kubelet.
    cluster.until("the first attempt to mount the Secrets", lambda: "FailedMount" in cluster.kubectl(CLOUD, "events"))
    service = f"[fleetfed]\nhost={cluster.address}\ndbname=postgres\nuser=fleetfed\npassword={cluster.secret}\n"
    cluster.add_secret(CLOUD, "database", "pg_service.conf", service)
    cluster.add_secret(HUB, "invitation", "invitation", (here / "hub.invitation").read_text())
    cluster.add_secret(CLOUD, "invitation", "invitation", (here / "coordinator.invitation").read_text())
    cluster.wait_until_ready(HUB)
    cluster.wait_until_ready(CLOUD)

    cluster.apply(NORTH, "site.yaml")
    broker = cluster.expose(NORTH, "gateway", 101)
    cluster.operator("invite", "gateway", "--site=north", "--broker", broker, f"--out={here}/north.invitation")
    cluster.add_secret(NORTH, "invitation", "invitation", (here / "north.invitation").read_text())
    cluster.wait_until_ready(NORTH)
    invitation = cluster.operator("invite", "device", "--site=north", "--count=3")["invitation"]
    for part, name in enumerate(DEVICES, 1):
        start_device(name, invitation, f"--network={NODE}", part=part)


def train(cluster: Cluster, rounds: int) -> None:
    before = cluster.round()["version"]
    cluster.operator("round", "start", f"--rounds={rounds}")
    cluster.until(f"{rounds} more versions", lambda: cluster.round()["version"] == before + rounds)
    cluster.until("the end of the run", lambda: cluster.round()["state"] == "finished")


def state(cluster: Cluster, pod: str) -> str:
    status = cluster.kubectl(CLOUD, "exec", pod, "--", "cat", f"{HOME}/coordinator/state/status.json")
    return str(json.loads(status)["state"])


def restarts(cluster: Cluster) -> dict[str, int]:
    return {pod["metadata"]["name"]: pod["status"]["containerStatuses"][0]["restartCount"] for pod in cluster.pods()}


def test_an_operator_outside_the_cluster_trains_a_model_in_secure_rounds(cluster: Cluster) -> None:
    train(cluster, 3)
    status = cluster.round()
    assert status["settings"]["aggregation"]["mode"] == "secure"
    assert status["gateways_ready"] == 2
    assert [row["contributors"] for row in status["history"] if row["version"]] == [3, 3, 3]
    assert restarts(cluster) == {"hub-0": 0, "gateway-0": 0, "coordinator-0": 0}


def test_the_coordinators_pod_uses_xnnpack(cluster: Cluster) -> None:
    assert "XNNPACK is in use" in cluster.kubectl(
        CLOUD, "exec", "coordinator-0", "--", "python3", "-c", DESCRIBE_RUNTIME
    )


def test_deleted_pods_keep_their_members_and_train_again(cluster: Cluster) -> None:
    members = cluster.operator("members")["members"]
    for namespace in (HUB, NORTH):
        cluster.kubectl(namespace, "delete", "pods", "--all")
        cluster.wait_until_ready(namespace)
    train(cluster, 1)
    assert cluster.operator("members")["members"] == members


def test_a_standby_joins_a_trained_fleet_without_a_crash(cluster: Cluster) -> None:
    options = {"key": "fleetfed", "secret": cluster.secret, "endpoint_url": f"http://{cluster.address}:8333"}
    cluster.add_secret(CLOUD, "objects", "s3.json", json.dumps(options))
    cluster.apply(CLOUD, "coordinator.yaml", standby=True)
    cluster.wait_until_ready(CLOUD)
    cluster.round()
    cluster.kubectl(CLOUD, "scale", "statefulset", "coordinator", "--replicas=2")
    # Applying the file again must keep the second pod.
    cluster.apply(CLOUD, "coordinator.yaml", standby=True)
    cluster.wait_until_ready(CLOUD)
    assert state(cluster, "coordinator-1") == "standby"
    assert set(restarts(cluster).values()) == {0}


def test_the_standby_finishes_the_open_round_of_a_killed_coordinator(cluster: Cluster) -> None:
    before, digest = cluster.round(), cluster.operator("model", "show")["sha256"]
    # Without this device, the site is below the minimum cohort, so the round stays open.
    run("docker", "pause", DEVICES[0])
    cluster.operator("round", "start", "--rounds=1")
    cluster.until("an open round", lambda: cluster.round()["round"] > before["round"])
    pod = json.loads(cluster.kubectl(CLOUD, "get", "pod", "coordinator-0", "-o=json"))
    container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    run("docker", "exec", NODE, "ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", container)
    run("docker", "unpause", DEVICES[0])
    taken = cluster.until("the takeover", lambda: state(cluster, "coordinator-1") != "standby")
    print(f"the standby took over after {taken:.0f} s")
    cluster.until("the round's end", lambda: cluster.round()["version"] > before["version"])
    row = [each for each in cluster.round()["history"] if each["version"]][-1]
    assert (row["round"], row["outcome"], row["contributors"]) == (before["round"] + 1, "committed", 3)

    # This version is older than the standby's volume, so it can only come from S3.
    file = cluster.directory / "old.tflite"
    cluster.operator("model", "export", "--trainable", f"--version={before['version']}", f"--out={file}")
    assert hashlib.sha256(file.read_bytes()).hexdigest() == digest
    cluster.until("the restart", lambda: restarts(cluster)["coordinator-0"] == 1)
    cluster.wait_until_ready(CLOUD)
    cluster.until("the roles to swap", lambda: state(cluster, "coordinator-0") == "standby")


def test_a_new_invitation_replaces_the_coordinators_identity_and_keeps_its_model(cluster: Cluster) -> None:
    version, file = cluster.round()["version"], cluster.directory / "new.invitation"
    cluster.operator("invite", "coordinator", "--replace", "--model=digits", f"--out={file}")
    cluster.kubectl(CLOUD, "delete", "secret", "invitation")
    cluster.add_secret(CLOUD, "invitation", "invitation", file.read_text())
    cluster.kubectl(CLOUD, "delete", "pods", "--all")
    cluster.wait_until_ready(CLOUD)
    assert cluster.round()["version"] == version
    train(cluster, 1)
