"""`fleetfed init`, `invite`, `members` and `revoke`, with a real enrollment service."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.containers import DIGITS
from fleetfed_testing.joined_hub import JoinedHub
from fleetfed_testing.pumps import describe

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.enrollment.authority import site_inventory_file
from fleetfed.cloud_coordinator.authority.enrollment.broker_files import broker_files
from fleetfed.cloud_coordinator.authority.enrollment.commands import execute
from fleetfed.cloud_coordinator.authority.keys.admissions import read_moves
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.device import config as device_config
from fleetfed.gateway import config as gateway_config
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.enrollment import COMMAND_SEAL
from fleetfed.shared.trust.identity import KEY_FILE, Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.hub import LOCKED_OUT_FILE, FetchBrokerFiles, HubCommand
from fleetfed.shared.wire.sites import SiteList


def acl(hub: JoinedHub, site: str = "_") -> str:
    return broker_files(hub.enroller, site_inventory_file(site), now=unix_ms())["acl"].decode()


@pytest.mark.parametrize(
    "mistake",
    [
        "--model nothing.tflite",
        "--site No!",
        "--hub https://hub",
        "--existing-broker a:b",
        "--out /dev/null/x",
        "--here",
        "--data x",
    ],
)
def test_init_with_a_mistake_creates_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str], mistake: str) -> None:
    line = f"init acme --hub hub --model digits --dir {tmp_path}/a --out {tmp_path}/b {mistake}"
    assert call(capsys, *line.split())[0] == 2
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("key", "problem"), [("topc", "topc"), ("topic", "needs systemd")])
def test_init_here_checks_the_device_settings_before_it_touches_the_machine(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, key: str, problem: str
) -> None:
    monkeypatch.setattr("fleetfed.cli.join.systemd.is_running", lambda: False)
    settings = tmp_path / "topics.toml"
    settings.write_text(f'[device.data.sensors]\nbroker.host = "localhost"\nchannels.flow.{key} = "plant/+/flow"\n')
    assert run(f"init acme --hub hub --model digits --here --settings {settings} --dir {tmp_path}/a".split()) == 2
    assert problem in capsys.readouterr().err


@pytest.mark.long_cases
@pytest.mark.parametrize("validated", [False, True])
def test_init_says_what_a_missing_validation_set_leaves_unprotected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], validated: bool
) -> None:
    option = f"--validation {DIGITS / '1.npz'}" if validated else ""
    assert run(f"init acme --hub hub --model digits --dir {tmp_path} --out {tmp_path} {option}".split()) == 0
    assert ("Only a validation set protects releases" in capsys.readouterr().out) != validated


def test_init_with_the_detector_suggests_no_round(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(f"init acme --hub hub --model {describe(tmp_path)} --dir {tmp_path} --out {tmp_path}".split()) == 0
    printed = capsys.readouterr().out
    assert ("needs no rounds" in printed, "round start" in printed) == (True, False)


@pytest.mark.long
def test_device_invitation_says_how_to_name_data_or_sensors(hub: JoinedHub, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["invite", "device"]) == 0
    assert "--data PATH for training data, or --settings FILE for sensor topics" in capsys.readouterr().err


def test_key_directory_keeps_no_private_key_of_an_invited_member(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north --broker north.example")
    hub.run("invite operator alice")
    hub.run("keys policy set minimum_cohort=6")
    assert {path.parts[2] for path in Path("keys/identities").rglob("*key*")} == {"operator"}
    assert {path.stat().st_mode & 0o777 for path in Path().glob("*.invitation")} == {0o600}
    assert "never overwritten" in hub.fails("init acme --hub hub --model digits --dir . --out other")


def test_invalid_commands_get_a_remedy_and_change_nothing(hub: JoinedHub) -> None:
    label = hub.run("invite device")["label"]
    before = hub.run("members"), hub.run("invite list")
    for line, words in {
        "invite device --site nort": "Sites: main",
        "invite device --valid-for 1y": "such as 30m",
        "invite device --id g-7": "must start with",
        "invite device --id d-1 --count 2": "--count",
        "invite device --spent many": "number of rounds",
        "invite gateway --site main": "--replace",
        "invite gateway --site north --upstream east": "has no gateway",
        "invite operator d-1": "reserved",
        "invite operator operator": "already has an identity",
        "move g-main --site main": "not enrolled",
        f"revoke {label} g-main nobody": "nobody is not enrolled",
        "revoke operator": "cannot revoke itself",
    }.items():
        assert words in hub.fails(line)
    assert (hub.run("members"), hub.run("invite list")) == before


@pytest.mark.long
def test_site_with_its_own_broker_gets_its_devices_and_the_tier_below(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north --broker north.example:1234")
    hub.run("invite gateway --site ward --upstream north")
    assert "--site is required" in hub.fails("invite device")
    hub.run(f"join {hub.invite('--site north')} --dir m")
    hub.run("join ward.invitation --dir m")
    device, gateway = (
        device_config.load(Path("m/device/device.toml")),
        gateway_config.load(Path("m/gateway/gateway.toml")),
    )
    for broker in (device.broker, gateway.upstream.broker):
        assert broker is not None
        assert (broker.host, broker.port) == ("north.example", 1234)
    assert "acme/north/g/g-ward/" in acl(hub, "north")
    assert "acme/north/" not in acl(hub)


@pytest.mark.long
def test_one_revoke_locks_a_device_and_a_gateway_out_while_the_coordinator_is_down(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite('--id d-1')} --dir d")
    hub.run("invite gateway --site north --broker north.example")
    for _ in range(2):
        assert "run: fleetfed revoke" in hub.fails("revoke d-1 g-north", 1)
    assert {row["id"] for row in hub.run("members")["members"] if row["revoked"]} == {"d-1", "g-north"}
    for name in ("d-1", "g-north"):
        assert f"user {name}\ntopic deny ff1/acme/#" in acl(hub)
    assert "ff1" not in acl(hub, "north")


@pytest.mark.long
def test_newer_invitation_replaces_a_gateways_identity_and_an_older_one_does_not(hub: JoinedHub) -> None:
    hub.run("invite gateway --site main --replace", 1)
    for file in ("main.invitation", "hub.invitation"):
        assert hub.run(f"join {file} --dir hub")["services"][-1]["id"] == "g-main-2"
    assert "user g-main\ntopic deny" in acl(hub)


def test_replaced_coordinator_is_revoked_and_its_successor_gets_the_online_keys(hub: JoinedHub) -> None:
    hub.run("invite coordinator --replace --model digits --out next.invitation", 1)
    assert hub.run("join next.invitation --dir cloud")["services"][0]["id"] == "coordinator-2"
    assert {row["id"] for row in hub.run("members")["members"] if row["revoked"]} == {"coordinator"}
    assert "user coordinator\ntopic deny" in acl(hub)
    assert len(list(Path("cloud/coordinator/identity/trust").glob("*.key"))) == 2


def test_operator_without_the_key_directory_can_lock_out_but_not_invite_move_or_revoke(hub: JoinedHub) -> None:
    invited = hub.run("invite device --id d-1")
    label = invited["label"]
    hub.run(f"join {invited['invitation']} --dir d")
    hub.run("invite gateway --site north")
    Path("keys/identities/operator").rename("own")
    Path("keys").rename("away")
    Path("operator.toml").write_text(Path("operator.toml").read_text().replace("keys/identities/operator", "own"))
    for line in ("invite device --site main", "move d-1 --site north", f"revoke {label} --with-devices", "revoke"):
        assert "needs the key directory" in hub.fails(line)
    result = hub.run("revoke d-1", 1)
    assert (result["revoked"], result["locked_out"]) == ([], ["d-1"])
    assert "restarts the device's broker" in result["detail"]
    assert "user d-1\ntopic deny" in acl(hub)
    assert "list of sites" in hub.fails("revoke --keys away", 1)
    assert not Path("away/revocations.bin").exists()
    result = hub.run("revoke --undo d-1", 1)
    assert result["unlocked"] == ["d-1"]
    assert "yourself if it has not joined the fleet" in result["detail"]
    assert "d-1" not in acl(hub)


@pytest.mark.long
def test_each_broker_learns_the_lockouts_of_its_own_sites(hub: JoinedHub) -> None:
    def locked_out(machine: str) -> bytes:
        key = SigningKey.load(Path(machine, "broker/identity", KEY_FILE))
        command = COMMAND_SEAL.close(HubCommand(operation=FetchBrokerFiles(), addressee=bytes(32)), key)
        return execute(hub.enroller, COMMAND_SEAL.open(command), now=unix_ms()).files[LOCKED_OUT_FILE]

    hub.run("invite gateway --site north --broker localhost:8883")
    hub.run("join north.invitation --dir north")
    for name, site in (("d-1", "main"), ("d-2", "north"), ("d-3", "north")):
        hub.run(f"join {hub.invite(f'--id {name} --site {site}')} --dir {name}")
    hub.enroller.lock_out(["d-1", "d-2"], operator_id="bob", now=unix_ms())
    assert (locked_out("hub"), locked_out("north")) == (b"d-1", b"d-2")
    hub.enroller.unlock(["d-2"], operator_id="bob", now=unix_ms())
    # A revocation does not end a lockout, so it restarts no broker.
    hub.run("revoke d-1", 1)
    assert (locked_out("hub"), locked_out("north")) == (b"d-1", b"")


@pytest.mark.long
def test_invitation_is_canceled_alone_or_revoked_with_its_devices_wherever_they_have_moved(hub: JoinedHub) -> None:
    leaked, other = hub.run("invite device --count 3"), hub.invite()
    for name, line in {"a": leaked["invitation"], "b": leaked["invitation"], "c": other}.items():
        hub.run(f"join {line} --dir {name} --hardware {name}")
    moved, stayed, _ = (each.id for each, _ in sorted(hub.enroller.devices(), key=lambda pair: pair[0].enrolled))
    hub.run("invite gateway --site north")
    hub.run(f"move {moved} --site north", 1)
    hub.run(f"revoke {leaked['label']}")
    assert not [row for row in hub.run("members")["members"] if row["revoked"]]
    hub.run(f"revoke {leaked['label']} --with-devices", 1)
    assert {row["id"] for row in hub.run("members")["members"] if row["revoked"]} == {moved, stayed}
    assert f"user {moved}\ntopic deny" in acl(hub)
    assert "needs the label" in hub.fails(f"revoke i-1{leaked['label'][3:-2]}zz --with-devices")


@pytest.mark.long
def test_line_of_a_device_is_short_enough_to_paste(hub: JoinedHub) -> None:
    assert len(hub.invite(f"--owner {'o' * 48} --id d-{'1' * 46}")) < 200


@pytest.mark.long
def test_device_pins_the_owners_latest_root_and_a_new_hub_gets_the_moves(hub: JoinedHub) -> None:
    hub.run("keys renew-metadata")
    hub.run(f"join {hub.invite('--id d-1')} --dir d")
    assert Identity.load(Path("d/device/identity")).root == owners_of(Keyring.load(Path("keys"))).roots[1]
    hub.run("invite gateway --site north")
    hub.run("move d-1 --site north", 1)
    hub.run("invite hub --hub localhost --out next.invitation")
    hub.run("join next.invitation --dir next")
    assert read_moves(Path("next/enroller/authority"))["d-1"].device.site == "north"


@pytest.mark.long
def test_device_that_the_hub_does_not_list_is_revoked_only_with_unlisted(hub: JoinedHub) -> None:
    assert "add --unlisted" in hub.fails("revoke d-lost")
    assert "neither a member" in hub.fails("revoke nobody --unlisted")
    hub.run("revoke d-lost --unlisted", 1)
    assert hub.enroller.decisions.read().verifier.revocations.devices == ("d-lost",)


@pytest.mark.long
def test_second_replacement_of_the_hub_keeps_the_ports_and_names_the_live_identities(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    hub.run("invite hub --hub localhost --out second")
    hub.run("revoke enroller broker", 1)
    assert "enroller was already revoked" in hub.fails("revoke enroller broker", 1)
    run(["invite", "hub", "--hub", "localhost", "--out", "third"])
    printed = capsys.readouterr().out
    assert "fleetfed revoke enroller-2 broker-2`" in printed
    assert f"https://localhost:{hub.enroller.settings.port}" in printed


@pytest.mark.long
def test_coordinator_joins_with_only_the_rotated_online_keys(hub: JoinedHub) -> None:
    hub.run("keys rotate timestamp")
    hub.run("keys rotate snapshot")
    # No coordinator runs, so the revocation is not delivered.
    hub.run("invite coordinator --model digits --replace --out second", code=1)
    hub.run("join second --dir cloud")
    assert {each.name for each in Path("cloud").rglob("trust/*.key")} == {"timestamp.2.key", "snapshot.3.key"}


@pytest.mark.long
def test_list_of_sites_follows_invitations_replacements_and_revocations(hub: JoinedHub) -> None:
    def listed(path: str = "keys/sites.bin") -> list[tuple[str, str, str]]:
        sites, _ = decode_message(SiteList, Path(path).read_bytes())
        return [(place.site, place.parent, place.gateway) for place in sites.sites]

    hub.run("join coordinator.invitation --dir cloud")
    assert listed("cloud/coordinator/identity/trust/sites.bin") == [("main", "_", "g-main")]
    hub.run("invite gateway --site ward --upstream main")
    hub.run("invite gateway --site ward --replace --out new.invitation", 1)
    assert listed() == [("main", "_", "g-main"), ("ward", "main", "g-ward-2")]
    hub.run("revoke g-ward-2", 1)
    assert listed() == [("main", "_", "g-main")]


def test_gateway_cannot_be_placed_below_a_site_that_is_below_it(hub: JoinedHub) -> None:
    hub.run("invite gateway --site south --upstream main")
    hub.run("invite gateway --site ward --upstream south")
    assert "ward is below main" in hub.fails("invite gateway --site main --replace --upstream ward --out new", 2)
    assert not any(member.revoked for member in Keyring.load(Path("keys")).members)


@pytest.mark.long
def test_site_keeps_its_parent_if_it_is_invited_again_after_a_revocation(hub: JoinedHub) -> None:
    hub.run("invite gateway --site south --upstream main")
    hub.run("revoke g-south", 1)
    hub.run("invite gateway --site south --out again")
    (latest,) = (member for member in Keyring.load(Path("keys")).members if member.id == "g-south-2")
    assert latest.upstream == "main"


@pytest.mark.long
def test_members_lists_the_device_ids_that_the_authority_has_invited_or_revoked(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite('--id d-1')} --dir one")
    hub.invite("--id d-2")
    hub.invite()
    hub.run("revoke --unlisted d-3", 1)
    assert hub.run("members")["device_ids"] == {"revoked": ["d-3"], "invited": ["d-1", "d-2"], "unused": ["d-2"]}


@pytest.mark.long
def test_revoked_device_is_listed_by_id_even_if_its_key_gave_it_that_id(hub: JoinedHub) -> None:
    (device,) = hub.run(f"join {hub.invite()} --dir one")["services"]
    hub.run(f"revoke {device['id']}", 1)
    assert hub.run("members")["device_ids"]["revoked"] == [device["id"]]
