"""Covers deploy/kubernetes, checked against Kubernetes' schema, itself, and the programs that it starts."""

from __future__ import annotations

import copy
import functools
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from fleetfed.cli.join.parser import make_parser
from fleetfed.cli.join.services import LocalService

ROOT = Path(__file__).parents[2]
DIRECTORY = ROOT / "deploy" / "kubernetes"
FILES = sorted(path.name for path in DIRECTORY.glob("*.yaml"))
VERSIONS = ("1.28", "1.37")
"""Of Kubernetes."""

Document = dict[str, Any]


@functools.cache
def read(name: str) -> list[Document]:
    return list(yaml.safe_load_all((DIRECTORY / name).read_text().replace("# standby: ", "")))


def documents(*names: str) -> Iterator[Document]:
    for name in names or FILES:
        yield from read(name)


def of_kind(kind: str) -> list[Document]:
    return [document for document in documents() if document["kind"] == kind]


def sets() -> list[Any]:
    found = of_kind("StatefulSet")
    return [pytest.param(each, id=f"{each['metadata']['namespace']}/{each['metadata']['name']}") for each in found]


def pod(document: Document) -> Document:
    spec: Document = document["spec"]["template"]["spec"]
    return spec


def containers(document: Document) -> list[Document]:
    return list(pod(document)["containers"])


def selects(selector: Document, labels: dict[str, str]) -> bool:
    return selector.get("matchLabels", {}).items() <= labels.items()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", FILES)
@pytest.mark.long
def test_manifests_pass_strict_kubernetes_schema_validation(name: str, version: str) -> None:
    for document in documents(name):
        kubernetes_validate.validate(document, version, strict=True)


def test_schema_validation_rejects_a_misspelled_field() -> None:
    document = copy.deepcopy(of_kind("StatefulSet")[0])
    pod(document)["containers"][0]["readinesProbe"] = {}
    with pytest.raises(kubernetes_validate.ValidationError, match="readinesProbe"):
        kubernetes_validate.validate(document, VERSIONS[-1], strict=True)


@pytest.mark.parametrize("document", sets())
def test_pods_meet_the_restricted_pod_security_standard(document: Document) -> None:
    spec = pod(document)
    assert spec["automountServiceAccountToken"] is False
    context = spec["securityContext"]
    assert context["runAsNonRoot"]
    assert context["seccompProfile"] == {"type": "RuntimeDefault"}
    # A change at every start would open keys in the state to the group.
    assert "volumeClaimTemplates" not in document["spec"] or context["fsGroupChangePolicy"] == "OnRootMismatch"
    for container in containers(document):
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert container["resources"].keys() == {"requests", "limits"}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert probe in spec["containers"][0]


def test_namespaces_enforce_the_restricted_pod_security_standard() -> None:
    for document in of_kind("Namespace"):
        assert document["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    names = {document["metadata"]["name"] for document in of_kind("Namespace")}
    assert {each["metadata"]["namespace"] for each in documents() if each["kind"] != "Namespace"} == names


@pytest.mark.parametrize("document", sets())
def test_secrets_are_mounted_as_files_and_never_passed_in_the_environment(document: Document) -> None:
    for container in containers(document):
        assert all(each["value"].startswith("/") for each in container.get("env", ()))
        assert "envFrom" not in container


def test_pods_wait_for_every_secret_that_their_first_start_needs() -> None:
    optional = set()
    for document in of_kind("StatefulSet"):
        for volume in pod(document)["volumes"]:
            sources = volume.get("projected", {}).get("sources", [volume])
            secrets = [source["secret"] for source in sources if "secret" in source]
            optional |= {each.get("name") or each["secretName"] for each in secrets if each.get("optional")}
    # Only a standby needs this one, and its guide creates it before the pod.
    assert optional == {"objects"}


@pytest.mark.parametrize("document", sets())
def test_selector_service_volume_and_image_references_resolve(document: Document) -> None:
    namespace, spec = document["metadata"]["namespace"], pod(document)
    labels = document["spec"]["template"]["metadata"]["labels"]
    assert selects(document["spec"]["selector"], labels)
    (service,) = (
        each
        for each in of_kind("Service")
        if (each["metadata"]["namespace"], each["metadata"]["name"]) == (namespace, document["spec"]["serviceName"])
    )
    assert service["spec"]["selector"].items() <= labels.items()
    ports = {port["containerPort"] for container in spec["containers"] for port in container["ports"]}
    assert {port["port"] for port in service["spec"]["ports"]} <= ports
    volumes = {volume["name"] for volume in spec["volumes"]}
    volumes |= {claim["metadata"]["name"] for claim in document["spec"].get("volumeClaimTemplates", ())}
    mounted = {mount["name"] for container in containers(document) for mount in container["volumeMounts"]}
    assert mounted == volumes
    targets = re.findall(r"^FROM runtime AS (\w+)$", (ROOT / "Dockerfile").read_text(), re.M)
    images = {f"fleetfed/{target}:0.6.0" for target in targets}
    assert {container["image"] for container in containers(document)} <= images


def test_every_network_policy_and_disruption_budget_selects_only_fleetfeds_pods() -> None:
    pods = [(d["metadata"]["namespace"], d["spec"]["template"]["metadata"]["labels"]) for d in of_kind("StatefulSet")]
    for kind, key in (("NetworkPolicy", "podSelector"), ("PodDisruptionBudget", "selector")):
        for document in of_kind(kind):
            matched = [
                namespace
                for namespace, labels in pods
                if namespace == document["metadata"]["namespace"] and selects(document["spec"][key], labels)
            ]
            assert matched, document["metadata"]
            assert not selects(document["spec"][key], {"app.kubernetes.io/name": "postgresql"})


def test_network_policies_allow_ingress_to_exactly_the_container_ports() -> None:
    allowed = {
        (document["metadata"]["namespace"], port["port"])
        for document in of_kind("NetworkPolicy")
        for rule in document["spec"].get("ingress", [])
        for port in rule["ports"]
    }
    ports = {
        (document["metadata"]["namespace"], port["containerPort"])
        for document in of_kind("StatefulSet")
        for container in pod(document)["containers"]
        for port in container["ports"]
    }
    assert allowed == ports


@pytest.mark.parametrize("name", FILES)
def test_join_accepts_the_arguments_and_settings_which_match_ports_and_mounts(name: str) -> None:
    kinds = {document["kind"]: document for document in read(name)}
    (container,) = containers(kinds["StatefulSet"])
    options = make_parser().parse_args(container["args"][1:])
    mounts = {Path(mount["mountPath"]) for mount in container["volumeMounts"]}
    assert {options.dir, options.settings.parent, Path(options.invitation).parent} <= mounts
    ((role, table),) = tomllib.loads(kinds["ConfigMap"]["data"][options.settings.name]).items()
    invited = {"identity": "identity", "state": "state", "broker": {"host": "hub"}}
    settings = LocalService(role, options.dir).validate(invited | table)
    assert settings.monitoring.listen == f"0.0.0.0:{container['ports'][-1]['containerPort']}"
