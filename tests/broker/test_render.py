from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.render import render, render_acl
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.wire.topics import MemberKind


def test_rendered_acl_matches_the_documented_example() -> None:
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


def test_render_writes_the_acl_and_the_mosquitto_config(tmp_path: Path) -> None:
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
def test_rendered_config_uses_absolute_paths_for_the_target_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: Path | None, directory: str
) -> None:
    monkeypatch.chdir(tmp_path)
    tls = TlsFiles(
        Path("broker/tls/ca"),
        Path("broker/tls/cert"),
        Path("/pki/key"),
        Path("broker/tls/crl"),
    )
    config = BrokerConfig(port=8883, tls=tls)
    _, conf = render(Inventory(fleet="demo", sites={"_": "c-main"}), config, Path("broker"), broker_directory=at)
    directory = directory.format(here=tmp_path)
    assert {
        f"cafile {directory}/tls/ca",
        f"certfile {directory}/tls/cert",
        "keyfile /pki/key",
        f"crlfile {directory}/tls/crl",
        f"acl_file {directory}/acl",
    } <= set(conf.read_text().splitlines())


def test_a_rendered_configuration_needs_a_port(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="port"):
        render(Inventory(fleet="demo", sites={"_": "c-main"}), BrokerConfig(), tmp_path)


SITE = Inventory(fleet="demo", sites={"north": "g-north"}, members={"d-1": BrokerMember(MemberKind.DEVICE, "north")})


@pytest.mark.parametrize("inventory", [SITE, replace(SITE, members={}, denied=("d-2",))], ids=["listed", "open"])
def test_a_topic_prefix_reaches_every_rule(inventory: Inventory) -> None:
    assert render_acl(replace(inventory, topic_prefix="lab/a")) == render_acl(inventory).replace(" ff1/", " lab/a/ff1/")


def test_the_configuration_names_the_access_list_where_the_broker_will_see_it(tmp_path: Path) -> None:
    _, conf = render(SITE, BrokerConfig(port=1), tmp_path, broker_directory=Path("/etc/there"))
    assert "acl_file /etc/there/acl" in conf.read_text().splitlines()
