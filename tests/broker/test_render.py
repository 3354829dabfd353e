from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.broker.acl import Access, parse_acl
from fleetfed.broker.config import Bridge, BrokerConfig
from fleetfed.broker.inventory import BrokerMember, Inventory, Uplink
from fleetfed.broker.render import render, render_acl
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.wire.topics import MemberKind


def test_the_rendered_file_is_the_one_in_the_documentation() -> None:
    inventory = Inventory(
        fleet="demo", sites={"north": "g-north"}, members={"d-1": BrokerMember(MemberKind.DEVICE, "north")}
    )
    assert render_acl(inventory) == (
        "# Access list of fleet demo; generated, do not edit.\n"
        "\n"
        "user d-1\n"
        "topic write ff1/demo/north/d/d-1/up/state\n"
        "topic write ff1/demo/north/d/d-1/up/update\n"
        "topic write ff1/demo/north/d/d-1/up/decline\n"
        "topic write ff1/demo/north/d/d-1/up/telemetry\n"
        "topic write ff1/demo/north/d/d-1/up/need\n"
        "topic read ff1/demo/north/d/d-1/dn/+\n"
        "topic read ff1/demo/north/b/#\n"
        "\n"
        "user g-north\n"
        "topic read ff1/demo/north/+/+/up/+\n"
        "topic write ff1/demo/north/d/+/dn/+\n"
        "topic write ff1/demo/north/g/+/dn/+\n"
        "topic readwrite ff1/demo/north/b/#\n"
        "topic read $SYS/broker/#\n"
    )


def test_render_writes_both_files(tmp_path: Path) -> None:
    config = BrokerConfig(port=8883, tls=TlsFiles(Path("/pki/ca"), Path("/pki/cert"), Path("/pki/key")))
    inventory = Inventory(fleet="demo", sites={"_": "c-main"})
    acl, conf = render(inventory, config, tmp_path / "out")
    assert acl.read_text() == render_acl(inventory)
    lines = conf.read_text().splitlines()
    for line in (
        "listener 8883 127.0.0.1",
        f"acl_file {acl}",
        "require_certificate true",
        "use_identity_as_username true",
        "use_username_as_clientid true",
        "allow_anonymous false",
        "max_packet_size 131072",
        "cafile /pki/ca",
    ):
        assert line in lines


@pytest.mark.parametrize(("at", "directory"), [(None, "{here}/broker"), (Path("/etc/fleetfed"), "/etc/fleetfed")])
def test_the_broker_may_be_started_in_any_directory_and_on_another_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: Path | None, directory: str
) -> None:
    monkeypatch.chdir(tmp_path)
    tls = TlsFiles(
        Path("broker/tls/ca"),
        Path("broker/tls/cert"),
        Path("/pki/key"),
        Path("broker/tls/crl"),
    )
    config = BrokerConfig(port=8883, tls=tls, persistence_dir=Path("broker/state"))
    _, conf = render(Inventory(fleet="demo", sites={"_": "c-main"}), config, Path("broker"), at=at)
    directory = directory.format(here=tmp_path)
    assert {
        f"cafile {directory}/tls/ca",
        f"certfile {directory}/tls/cert",
        "keyfile /pki/key",
        f"crlfile {directory}/tls/crl",
        f"acl_file {directory}/acl",
        f"persistence_location {directory}/state/",
    } <= set(conf.read_text().splitlines())


def test_a_rendered_configuration_needs_a_port(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="port"):
        render(Inventory(fleet="demo", sites={"_": "c-main"}), BrokerConfig(), tmp_path)


ABOVE = Inventory(
    fleet="demo",
    sites={"_": "c-main"},
    members={"g-north": BrokerMember(MemberKind.GATEWAY, "_"), "g-south": BrokerMember(MemberKind.GATEWAY, "_")},
    bridges={"b-north": "g-north"},
)
BELOW = Inventory(
    fleet="demo",
    sites={"north": "g-north"},
    members={"d-1": BrokerMember(MemberKind.DEVICE, "north")},
    uplinks={"b-north": Uplink("g-north", "_")},
)
FILES = TlsFiles(Path("/b/ca"), Path("/b/cert"), Path("/b/key"))


def test_a_bridge_acts_for_its_gateway_and_nobody_else() -> None:
    acl = parse_acl(render_acl(ABOVE))

    def may(access: Access, topic: str) -> bool:
        return acl.allows(access, topic, username="b-north", client_id="b-north")

    for verb in ("state", "device_count", "link", "propose", "reveal", "need"):
        assert may(Access.WRITE, f"ff1/demo/_/g/g-north/up/{verb}")
        assert not may(Access.WRITE, f"ff1/demo/_/g/g-south/up/{verb}")
        assert not may(Access.WRITE, f"ff1/demo/_/g/b-north/up/{verb}"), "it is nobody itself"
    assert may(Access.READ, "ff1/demo/_/g/g-north/dn/commit")
    assert not may(Access.READ, "ff1/demo/_/g/g-south/dn/commit")
    assert may(Access.READ, "ff1/demo/_/b/plan")
    assert not may(Access.WRITE, "ff1/demo/_/b/plan")
    assert not may(Access.READ, "ff1/demo/_/g/g-south/up/state")


def test_a_bridged_site_lets_its_gateway_speak_upward_and_no_device() -> None:
    acl = parse_acl(render_acl(BELOW))
    own = {"username": "g-north", "client_id": "g-north"}
    assert acl.allows(Access.WRITE, "ff1/demo/_/g/g-north/up/propose", **own)
    assert acl.allows(Access.READ, "ff1/demo/_/g/g-north/up/link", **own)
    assert acl.allows(Access.READ, "ff1/demo/_/b/plan", **own)
    assert not acl.allows(Access.WRITE, "ff1/demo/_/b/plan", **own)
    device = {"username": "d-1", "client_id": "d-1"}
    for topic in ("ff1/demo/_/g/g-north/up/propose", "ff1/demo/_/b/plan", "ff1/demo/_/g/g-north/up/link"):
        assert not acl.allows(Access.WRITE, topic, **device)


def test_the_bridge_carries_what_the_gateway_says_and_hears(tmp_path: Path) -> None:
    config = BrokerConfig(port=1, tls=FILES, bridge=Bridge(host="mqtt.example.org", tls=FILES))
    _, conf = render(BELOW, config, tmp_path, at=Path("/etc/there"))
    lines = conf.read_text().splitlines()
    assert "acl_file /etc/there/acl" in lines
    assert "address mqtt.example.org:8883" in lines
    assert "notification_topic ff1/demo/_/g/g-north/up/link" in lines
    root = "topic ff1/demo/_"
    assert [line for line in lines if line.startswith("topic")] == [
        *(
            f"{root}/g/g-north/up/{verb} out 1"
            for verb in ("state", "need", "device_count", "devices", "propose", "reveal", "held")
        ),
        *(f"{root}/g/g-north/dn/{verb} in 1" for verb in ("fetch", "receipt", "commit")),
        *(f"{root}/b/{what} in 1" for what in ("revoked", "trust", "model", "results", "quarantine", "plan", "node")),
        *(f"{root}/b/+/{what} in 1" for what in ("model", "results", "quarantine", "plan")),
        f"{root}/b/blob/# in 1",
    ]


@pytest.mark.parametrize("uplinks", [{}, {"b-1": Uplink("g-north", "_"), "b-2": Uplink("g-north", "east")}])
def test_a_bridge_carries_one_gateway(tmp_path: Path, uplinks: dict[str, Uplink]) -> None:
    config = BrokerConfig(port=1, tls=FILES, bridge=Bridge(host="h", tls=FILES))
    with pytest.raises(ConfigError, match=f"the inventory has {len(uplinks)} for this broker"):
        render(replace(BELOW, uplinks=uplinks), config, tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("inventory", [BELOW, replace(BELOW, members={}, denied=("d-2",))], ids=["listed", "open"])
def test_the_prefixes_reach_every_topic_and_the_bridges_client_id(tmp_path: Path, inventory: Inventory) -> None:
    config = BrokerConfig(port=1, tls=FILES, bridge=Bridge(host="h", tls=FILES))
    plain = [path.read_text() for path in render(inventory, config, tmp_path)]
    shared = render(replace(inventory, topic_prefix="lab/a", client_id_prefix="a-"), config, tmp_path)
    assert [path.read_text() for path in shared] == [
        text.replace(" ff1/", " lab/a/ff1/").replace("remote_clientid ", "remote_clientid a-") for text in plain
    ]
