"""Covers that `fleetfed invite` replaces no server whose successor could not take over, with a real hub."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NoReturn

import pytest
from fleetfed_testing.joined_hub import JoinedHub, key_files
from fleetfed_testing.pumps import describe

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.keystore import passphrase
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.keys import SigningKey

OFFLINE = Path("keys/trust/offline")
REPLACE_COORDINATOR = "invite coordinator --replace --model digits --out next"


def assert_rejected_without_change(hub: JoinedHub, line: str, words: str) -> None:
    before = key_files()
    assert words in hub.fails(line)
    assert key_files() == before


def trusted_coordinators() -> list[str]:
    targets = owners_of(Keyring.load(Path("keys"))).targets.signed
    return [key.name for key in tuf.keys_of(targets, tuf.ROUNDS_ROLE).values()]


@pytest.mark.long
def test_gateway_is_not_replaced_under_an_invalid_or_taken_address(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north --broker 10.0.0.1")
    hub.run("invite gateway --site south --broker 10.0.0.2 --upstream north")
    hub.run("invite gateway --site ward --broker 10.0.0.3 --upstream south")
    hub.run("invite gateway --site east --broker east.example")
    for address, words in {
        "a..b": "expected a host name",
        "10.0.0.256": "expected a host name",
        "south.example:0": "not a valid address",
        "EAST.example:8883": "the broker of east",
        "10.0.0.1": "the broker of north",
        "10.0.0.3": "the broker of ward",
        f"127.0.0.1:{hub.enroller.settings.port}": "address of the hub.",
        f"127.0.0.1:{Network.load(Path('keys')).brokers['_'].port}": "the hub's broker",
    }.items():
        line = f"invite gateway --site south --replace --broker {address} --out next"
        assert_rejected_without_change(hub, line, words)


def test_unrelated_sites_may_share_a_local_address_with_a_warning(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    hub.run("invite gateway --site north --broker 192.168.1.2")
    assert run(["invite", "gateway", "--site", "south", "--broker", "192.168.1.2"]) == 0
    assert "the broker of north has the same address" in capsys.readouterr().err


@pytest.mark.long
def test_address_of_a_revoked_broker_is_free(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north --broker box.example")
    hub.run("revoke g-north b-north", 1)
    assert hub.run("invite gateway --site south --broker box.example")["ids"] == ["b-south", "g-south"]


@pytest.mark.long
def test_gateway_is_not_replaced_if_its_successors_id_is_too_long(hub: JoinedHub) -> None:
    site = "s" * 46
    hub.run(f"invite gateway --site {site}")
    assert_rejected_without_change(hub, f"invite gateway --site {site} --replace --out next", "1 to 48 characters")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("successor", "line"),
    [
        ("g-main-2", "invite gateway --site main --replace"),
        ("b-main", "invite gateway --site main --replace --broker main.example"),
        ("coordinator-2", REPLACE_COORDINATOR),
        ("broker-2", "invite hub --hub other.example --out next"),
    ],
)
def test_server_is_not_replaced_if_its_successors_directory_exists(hub: JoinedHub, successor: str, line: str) -> None:
    Path("keys/identities", successor).mkdir()
    assert_rejected_without_change(hub, line, "already exists")


@pytest.mark.long
def test_broker_of_a_revoked_gateway_is_revoked_only_with_replace(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north --broker north.example")
    hub.run("revoke g-north", 1)
    assert_rejected_without_change(hub, "invite gateway --site north --out next", "b-north already has this role")
    assert hub.run("invite gateway --site north --out next --replace", 1)["ids"] == ["b-north-2", "g-north-2"]


@pytest.mark.long
def test_successor_gets_its_invitation_if_the_coordinator_rejects_the_list(
    hub: JoinedHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(*_: object) -> NoReturn:
        raise RejectedError("invalid", "the list is too old")

    monkeypatch.setattr("fleetfed.cli.members.command.deliver_list", reject)
    assert "the list is too old" in hub.fails("invite gateway --site main --replace", 1)
    assert hub.run("join main.invitation --dir next")["services"][0]["id"] == "g-main-2"


def test_hub_is_not_replaced_under_a_taken_address(hub: JoinedHub) -> None:
    hub.run("invite gateway --site north --broker north.example")
    for options, words in {
        "--hub hub.example --port 9 --broker-port 9": "the enrollment service",
        "--hub north.example --broker-port 8883": "the broker of north",
    }.items():
        assert_rejected_without_change(hub, f"invite hub {options} --out next", words)


@pytest.mark.long
def test_coordinator_is_not_replaced_with_a_model_that_the_policy_forbids(hub: JoinedHub, tmp_path: Path) -> None:
    line = f"invite coordinator --replace --model {describe(tmp_path)} --out next"
    assert_rejected_without_change(hub, line, "allow-model")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("lost", "words"),
    [("offline/targets-[12].key", "targets needs 1 more"), ("online/snapshot.key", "lacks the snapshot key")],
)
def test_coordinator_is_not_replaced_without_the_keys_for_its_successor(hub: JoinedHub, lost: str, words: str) -> None:
    for path in Path("keys/trust").glob(lost):
        path.unlink()
    assert_rejected_without_change(hub, REPLACE_COORDINATOR, words)


@pytest.mark.long
def test_coordinator_is_not_replaced_while_a_new_root_waits_for_signatures(hub: JoinedHub) -> None:
    for path in OFFLINE.glob("root-*.key"):
        path.unlink()
    hub.run("keys rotate timestamp", 1)
    assert_rejected_without_change(hub, REPLACE_COORDINATOR, "root needs 2 more")


@pytest.mark.long
def test_passphrases_of_targets_keys_are_checked_first_and_asked_once(
    hub: JoinedHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passphrase, "_ARGON2_MEMORY_BYTES", 8192)
    for path in OFFLINE.glob("targets-*.key"):
        SigningKey.load(path).encrypted("right").save(path)
    answers = ["wrong"] * 3 + ["right"] * 3
    monkeypatch.setattr(passphrase, "ask", lambda *_: answers.pop(0))
    assert_rejected_without_change(hub, REPLACE_COORDINATOR, "the passphrase is wrong")
    assert hub.run(REPLACE_COORDINATOR, 1)["missing"] == []
    assert trusted_coordinators() == ["coordinator-2"]


@pytest.mark.long
def test_coordinator_is_replaced_in_two_steps_if_the_key_holders_sign_elsewhere(hub: JoinedHub) -> None:
    shutil.move(OFFLINE, "holders")
    assert hub.run("revoke coordinator", 1)["missing"]
    assert hub.run("invite coordinator --model digits --out next", 1)["missing"]
    hub.run("keys sign --export next.json")
    hub.run("keys sign --file next.json --key holders/targets-1.key --key holders/targets-2.key")
    hub.run("keys sign --import next.json")
    assert trusted_coordinators() == ["coordinator-2"]
    assert hub.run("join next --dir cloud")["services"][0]["id"] == "coordinator-2"
