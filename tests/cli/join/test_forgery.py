"""Covers invitations that bring code or paths, or that come from another authority."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub
from fleetfed_testing.trust_repository import Owners, keys

from fleetfed.cli.join.anchor import Anchor, Offer
from fleetfed.cli.join.services import LocalService
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.provision import online_services_of, owners_of
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.invitation import Invitation, parse_invitation
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.verifier import Authority
from tests.cli.join.test_command import contents

FILES = ["../x", "/etc/x", "extra.py", "model.py", "model.pt", "validation.py", "validation.pkl", "validation.abi3.so"]
FILES += ["validation/__init__.py", "identity/x.py", "joined.json", "coordinator.toml", "model.card\n", "authority/x"]
SETTINGS: list[dict[str, object]] = [
    {"trainer": "extra:make"},
    {"torch_module": "os:system"},
    {"state": "/etc"},
    {"identity": "../device/identity"},
    {"model": {"file": "/etc/shadow"}},
    {"validation": {"function": "os:getcwd"}},
    {"storage": {"blobs": "/srv/x"}},
    {"broker": {"host": "hub\rx"}},
    {"broker": {"host": "hub", "password_file": "identity/signing.key"}},
    {"tasks": {}},
]


def read(name: str) -> Invitation:
    return parse_invitation(Path(name).read_text())


@pytest.mark.long
def test_even_the_authority_cannot_send_code_paths_or_a_device(hub: JoinedHub) -> None:
    invitation, authority = read("coordinator.invitation"), Keyring.load(Path("keys")).signing_key
    (honest,) = invitation.services
    library = f"fleetfed-key pkcs11 {'0' * 64}\npkcs11:?module-path=validation.npz".encode()
    forged = {"only enroller, broker": [replace(honest, service="device")]}
    forged["unsafe file name"] = [replace(honest, files=honest.files | {name: b"x"}) for name in FILES]
    forged["never does"] = [
        replace(honest, settings=toml_text.dumps(tomllib.loads(honest.settings) | each)) for each in SETTINGS
    ]
    forged["but a key has 32"] = [replace(honest, files=honest.files | {"identity/trust/snapshot.key": library})]
    forged["not for the coordinator"] = [replace(honest, id="other")]
    for words, services in forged.items():
        for service in services:
            text = replace(invitation, services=(service,)).signed(authority).to_text()
            assert words in hub.fails(f"join {text} --dir new")
    assert not Path("new").exists()


@pytest.mark.long
def test_an_invitation_must_be_signed_by_the_authority_of_its_identities(hub: JoinedHub) -> None:
    honest = read("coordinator.invitation")
    for words, forged in [
        ("no valid signature", replace(honest, expires=honest.expires + 1)),
        ("no valid signature", replace(honest, signer=b"", signature=b"")),
        ("another authority than its signer", honest.signed(SigningKey.generate())),
    ]:
        assert words in hub.fails(f"join {forged.to_text()} --dir new")


@pytest.mark.long
def test_a_validation_set_loses_a_suffix_that_python_would_import(hub: JoinedHub) -> None:
    Path("data.v2.py").write_text("raise SystemExit")
    hub.run("init acme --hub localhost --model digits --validation data.v2.py --dir other --out other")
    assert "validation" in read("other/coordinator.invitation").services[0].files


@pytest.mark.long
def test_repeating_the_public_ca_neither_replaces_nor_adds_a_service(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite()} --dir d")
    hub.run("init acme --hub localhost --model digits --dir other --out other")
    honest, other = read("hub.invitation"), read("other/hub.invitation")
    public = {name: data for name, data in honest.services[0].files.items() if "/trust/" in name or "ca.pem" in name}
    gateway = replace(other.services[-1], serial=99, files=other.services[-1].files | public)
    forged = replace(honest, services=(gateway,)).signed(Keyring.load(Path("other/keys")).signing_key)
    for machine in ("hub/gateway", "d/device"):
        before = contents(machine)
        assert "have not named that key" in hub.fails(f"join {forged.to_text()} --dir {Path(machine).parent}")
        assert contents(machine) == before
    assert not Path("d/gateway").exists()


@pytest.mark.long
def test_a_device_keeps_its_identity_if_the_new_one_is_from_another_authority(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite()} --dir d")
    # To a device that has recorded another key, this hub is an impostor with the right CA.
    hub.run("init acme --hub localhost --model digits --dir other --out other")
    anchor = Anchor.first(Offer.of(read("other/hub.invitation")))
    service = LocalService("device", Path("d/device").absolute())
    record = service.record()
    assert record is not None
    service.save_record(replace(record, anchor=anchor))
    before = contents("d")
    assert "this machine trusts" in hub.fails(f"join {hub.invite()} --dir d --replace --hardware other")
    assert contents("d") == before


@pytest.mark.long
def test_a_joined_machine_follows_a_rotated_root_but_not_a_foreign_one(hub: JoinedHub) -> None:
    old = Offer.of(read("hub.invitation"))
    hub.run("keys rotate root")
    hub.run("keys sign")
    hub.run("invite operator ann")
    new = Offer.of(read("ann.invitation"))
    anchor = Anchor.first(old).accept(new)
    assert len(anchor.roots) == 2
    assert anchor.accept(old) == anchor == Anchor.first(new)
    with pytest.raises(ConfigError, match="does not follow"):
        Anchor.pinned(new).accept(old)
    hub.run("init acme --hub localhost --model digits --dir other --out other")
    foreign = Offer.of(read("other/hub.invitation"))
    for offer in (replace(foreign, authority=old.authority), replace(new, root=foreign.root)):
        with pytest.raises(ConfigError, match="does not follow"):
            anchor.accept(offer)


@pytest.mark.long
def test_only_a_key_with_every_role_in_the_owners_metadata_succeeds_the_authority(hub: JoinedHub) -> None:
    old, keyring = Offer.of(read("hub.invitation")), Keyring.load(Path("keys"))
    anchor, successor, owners = Anchor.first(old), SigningKey.generate().public, owners_of(keyring)
    with pytest.raises(ConfigError, match="have not named"):
        anchor.accept(replace(old, authority=keyring.authorities()[1].public_key))
    online = replace(online_services_of(keyring), authorities={"next": Authority(successor, frozenset(Role))})
    owners.stage_targets(now=unix_ms(), online=online)
    owners.sign()
    anchor = anchor.accept(replace(old, authority=successor, bundle=owners.bundle()))
    assert anchor.authority == successor.hex()
    with pytest.raises(ConfigError, match="have not named"):
        anchor.accept(old)


def test_replaced_targets_keys_can_name_an_authority_until_the_machine_joins_again() -> None:
    owners = Owners(now=unix_ms())
    anchor = Anchor.first(Offer(authority=owners.authority.public, root=owners.roots[0], bundle=owners.bundle()))
    thief = Owners(now=owners.now, authority=SigningKey.generate())
    forged = Offer(authority=thief.authority.public, root=owners.roots[0], bundle=thief.bundle())
    owners.targets_keys = keys("targets", generation=2)
    rotated = Offer(authority=owners.authority.public, root=owners.root_(), bundle=owners.bundle())
    assert anchor.accept(forged).authority == thief.authority.public.hex()
    joined_again = anchor.accept(rotated)
    with pytest.raises(ConfigError, match="have not named"):
        joined_again.accept(forged)
