"""Covers `fleetfed revoke`: it checks first, and `--check` changes nothing. The enrollment service is real."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.joined_hub import JoinedHub, key_files

from fleetfed.cli.app import run
from fleetfed.cli.options import control
from fleetfed.cloud_coordinator.authority.keys.admissions import read_moves
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.coordinator.control import fleet
from fleetfed.sdk.client import trust_exchange
from fleetfed.sdk.client.control import OperatorConfig

LOAD_CONFIG = OperatorConfig.load


def everything(hub: JoinedHub) -> object:
    return key_files(), hub.run("members"), hub.run("invite list")


def revoked(hub: JoinedHub) -> set[str]:
    return {row["id"] for row in hub.run("members")["members"] if row["revoked"]}


def stop_reaching_the_hub(hub: JoinedHub) -> None:
    path = Path("operator.toml")
    path.write_text(path.read_text().replace(f":{hub.enroller.settings.port}", f":{free_port()}"))


def test_check_names_what_the_command_then_revokes_and_changes_nothing(hub: JoinedHub) -> None:
    named = hub.run(f"join {hub.invite()} --dir a --hardware till-17")["services"][0]["id"]
    leaked = hub.run("invite device --id d-leaked")
    hub.run(f"join {leaked['invitation']} --dir b --hardware b")
    hub.run(f"join {hub.invite('--id d-serial')} --dir c --hardware c")
    (serial,) = (row["serial"] for row in hub.run("members")["members"] if row["id"] == "d-serial")
    line = f"revoke till-17 broker {serial} {leaked['label']} --with-devices"
    before = everything(hub)
    preview = hub.run(f"{line} --check")
    assert everything(hub) == before
    assert preview["changed"]
    assert set(preview["would_revoke"]) == {named, "broker", "d-serial", "d-leaked", leaked["label"]}
    assert all(name in preview["detail"] for name in preview["would_revoke"])
    hub.run(line, 1)
    assert revoked(hub) == {named, "broker", "d-serial", "d-leaked"}
    assert hub.run(f"{line} --check") == {
        "changed": False,
        "would_revoke": [],
        "detail": "Nothing new would be revoked.",
    }


@pytest.mark.long
def test_check_of_an_invitation_leaves_it_open(hub: JoinedHub, capsys: pytest.CaptureFixture[str]) -> None:
    label = hub.run("invite device")["label"]
    assert run(["revoke", label, "--check"]) == 0
    assert f"Would cancel the invitation {label}." in capsys.readouterr().out
    assert hub.run("invite list")["invitations"][0]["state"] == "open"
    hub.run(f"revoke {label}")
    assert not hub.run(f"revoke {label} --check")["changed"]


def test_check_without_the_key_directory_locks_nothing_out(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite('--id d-1')} --dir d")
    preview = hub.run("revoke d-1 --check --keys elsewhere")
    assert (preview["changed"], preview["would_revoke"]) == (True, [])
    assert "Would lock out and quarantine d-1" in preview["detail"]
    assert "restarts the device's broker" in preview["detail"]
    assert not any(row.get("locked_out") for row in hub.run("members")["members"])
    assert "not enrolled" in hub.fails("revoke d-2 --check --keys elsewhere")


@pytest.mark.long
def test_gateway_with_members_is_revoked_and_the_stranded_ones_are_named(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north")
    hub.run("invite gateway --site ward --upstream north")
    hub.run("keys issue d-issued --role device --site north")
    for device, site in {"d-stays": "north", "d-leaves": "north", "d-elsewhere": "main"}.items():
        hub.run(f"join {hub.invite(f'--id {device} --site {site}')} --dir {device} --hardware {device}")
    stranded = "members of north without a gateway: d-issued, d-stays, the site ward."
    assert stranded in hub.run("revoke g-north d-leaves --check")["detail"]
    assert stranded in hub.fails("revoke g-north d-leaves", 1)
    assert revoked(hub) == {"g-north", "d-leaves"}


def test_gateway_is_revoked_while_the_hub_is_down_with_a_warning_of_unnamed_devices(hub: JoinedHub) -> None:
    stop_reaching_the_hub(hub)
    preview = hub.run("revoke --unlisted d-lost g-main --check")
    assert preview["would_revoke"] == ["g-main", "d-lost"]
    assert "More devices may be affected" in preview["detail"]
    assert "More devices may be affected" in hub.fails("revoke --unlisted d-lost g-main", 1)
    assert not hub.run("revoke --unlisted d-lost g-main --check")["changed"]


@pytest.mark.long
def test_unlisted_revokes_every_serial_number_of_a_moved_device(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite('--id d-1')} --dir d")
    hub.run("invite gateway --site north")
    hub.run("move d-1 --site north", 1)
    # A crash before the move's last step leaves no list.
    Path("keys/revocations.bin").unlink()
    stop_reaching_the_hub(hub)
    hub.run("revoke d-1 --unlisted", 1)
    move = read_moves(Path("keys"))["d-1"]
    listed = Keyring.load(Path("keys")).verifier().revocations
    assert (listed.devices, set(listed.serials)) == (("d-1",), {move.device.serial, *move.former})


@pytest.mark.long
def test_mistakes_fail_with_and_without_check_before_anything_changes(hub: JoinedHub) -> None:
    label = hub.run("invite device")["label"]
    (own_serial,) = (row["serial"] for row in hub.run("members")["members"] if row["id"] == "operator")
    hub.run("keys issue vera --role viewer")
    Path("vera.toml").write_text(Path("operator.toml").read_text().replace("identities/operator", "identities/vera"))
    hub.run("init acme --hub other --model digits --dir twin --out twin")
    before = everything(hub)
    for line, words in {
        f"revoke {label} 999": "not a known member or serial number",
        f"revoke {own_serial}": "cannot revoke itself",
        "revoke g-main --config vera.toml": "may not deliver",
        "revoke g-main --keys keys --config twin/operator.toml": "both called acme",
        "revoke d-1 --undo --unlisted": "no other flag",
    }.items():
        assert words in hub.fails(f"{line} --check")
        assert words in hub.fails(line)
    assert everything(hub) == before


def test_lost_trust_metadata_is_reported_before_anything_is_revoked(hub: JoinedHub) -> None:
    shutil.rmtree("keys/trust/roots")
    assert "no trust metadata" in hub.fails("revoke g-main")
    assert not revoked(hub)


@pytest.mark.long
def test_full_list_fails_a_revocation_and_a_move_before_anything_changes(
    hub: JoinedHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.run(f"join {hub.invite('--id d-1')} --dir d")
    hub.run("invite gateway --site north")
    hub.run("revoke d-lost --unlisted", 1)
    monkeypatch.setattr("fleetfed.cloud_coordinator.authority.keys.revocation_lists.MAX_REVOCATION_ENTRIES", 1)
    before = everything(hub)
    for line in ("revoke g-north --check", "revoke g-north", "move d-1 --site north"):
        assert "do not fit" in hub.fails(line)
    assert everything(hub) == before


def lose_the_keys() -> None:
    Path("keys/identities/operator").rename("own")
    Path("keys").rename("away")
    Path("operator.toml").write_text(Path("operator.toml").read_text().replace("keys/identities/operator", "own"))


@pytest.mark.long
async def test_undo_lifts_only_the_quarantine_that_the_lockout_set(
    hub: JoinedHub, world: World, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reasons() -> dict[str, str]:
        return {device: entry.reason for device, entry in world.coordinator.quarantine.devices.items()}

    monkeypatch.setattr(OperatorConfig, "load", LOAD_CONFIG)
    monkeypatch.setattr(trust_exchange, "ControlClient", control.ControlClient)
    for name in "abcde":
        await shell(f"join {await asyncio.to_thread(hub.invite, f'--id d-{name}')} --dir {name} --hardware {name}")
    await asyncio.to_thread(lose_the_keys)
    await shell("fleet withdraw d-c --no-revoke")
    await shell("fleet quarantine d-d --reason rusty")
    before = reasons()
    await shell("revoke d-a d-b d-c d-d d-e")

    # The list shows only the first two devices, and d-e never comes into view.
    with monkeypatch.context() as short_list:
        for module in (fleet, trust_exchange):
            short_list.setattr(module, "MAX_LISTED_QUARANTINES", 2)
        printed = await shell("revoke --undo d-a d-b d-c d-d d-e")
    assert reasons().keys() == {"d-c", "d-d", "d-e"}
    assert "The quarantine of d-d stays. Its reason is: rusty." in printed
    assert [f"unquarantine d-{name}" in printed for name in "abcde"] == [False, False, True, True, True]

    await shell("revoke --undo d-c d-d d-e")
    assert reasons() == before
