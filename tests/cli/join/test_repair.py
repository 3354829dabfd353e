"""A repeated `fleetfed join` repairs a damaged installation, or says what to do."""

from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cli.join.repair import without_stale_authority_files
from fleetfed.shared.system.files import write_atomic
from tests.cli.join.test_command import contents

JOIN = "join coordinator.invitation --dir cloud"
DAMAGE: dict[str, Callable[[Path], object]] = {
    "missing": Path.unlink,
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:20]),
    "garbage": lambda path: path.write_bytes(b"\xff" * 32),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.long
def test_each_damaged_file_of_a_servers_identity_is_reported_and_restored(hub: JoinedHub, damage: str) -> None:
    hub.run(JOIN)
    before = contents("cloud")
    for path in contents("cloud/coordinator/identity"):
        DAMAGE[damage](path)
        if path.suffix != ".key":
            assert "Join again with" in hub.fails("join --dir cloud")
        assert hub.run(JOIN)["changed"]
        assert contents("cloud") == before


def test_a_lost_record_settings_file_or_model_comes_back(hub: JoinedHub) -> None:
    hub.run(JOIN)
    before = contents("cloud")
    for name in ("joined.json", "coordinator.toml", "model.tflite"):
        Path("cloud/coordinator", name).unlink()
        hub.run(JOIN)
        assert contents("cloud") == before, name


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["joined.json", "coordinator.toml"])
def test_a_corrupt_record_or_settings_file_gets_a_remedy(hub: JoinedHub, name: str) -> None:
    hub.run(JOIN)
    Path("cloud/coordinator", name).write_text("{")
    assert "elete it" in hub.fails(JOIN, 3 if name == "joined.json" else 2)


def test_a_repair_never_brings_back_the_hubs_older_lists(hub: JoinedHub) -> None:
    hub.run("invite operator ann")
    before = contents("hub/enroller/authority")
    Path("hub/enroller/identity/certificate.bin").unlink()
    hub.run("join hub.invitation --dir hub")
    assert contents("hub/enroller/authority") == before
    Path("hub/enroller/authority/crl-site.pem").unlink()
    assert "may lack later revocations" in hub.fails("join hub.invitation --dir hub")


def test_a_damaged_device_is_told_to_replace_its_identity_and_a_lost_record_comes_back(hub: JoinedHub) -> None:
    join = f"join {hub.invite('--id d-1')} --dir d"
    hub.run(join)
    before = contents("d")
    Path("d/device/joined.json").unlink()
    hub.run(join)
    assert contents("d") == before
    Path("d/device/identity/certificate.bin").unlink()
    assert "--replace" in hub.fails(join)
    hub.run("revoke d-1", 1)
    hub.run(f"join {hub.invite()} --dir d --replace")


@pytest.mark.long
def test_a_device_gets_a_lost_public_file_back_without_an_invitation(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite()} --dir d")
    before = contents("d")
    for name in ("broker.toml", "tls/ca.pem", "tls/cert.pem", "trust/root.json"):
        Path("d/device/identity", name).unlink()
        assert hub.run("join --dir d")["changed"], name
        assert contents("d") == before, name


@pytest.mark.parametrize(("stored_version", "is_replaced"), [(1, True), (2, True), (3, False)])
def test_new_invitation_of_a_hub_replaces_no_newer_revocations(
    tmp_path: Path, stored_version: int, is_replaced: bool
) -> None:
    fleet = SignedFleet()
    fleet.identity("d-1").save(tmp_path)
    write_atomic(tmp_path / "authority/revocations.bin", fleet.revocations(stored_version, ()))
    write_atomic(tmp_path / "authority/crl-site.pem", b"stored list")
    identity = {"identity/fleet.toml": (tmp_path / "fleet.toml").read_bytes()}
    files = identity | {"authority/revocations.bin": fleet.revocations(2, ()), "authority/crl-site.pem": b"list"}
    assert without_stale_authority_files(tmp_path, files) == (files if is_replaced else identity)
