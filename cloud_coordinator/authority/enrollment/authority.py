"""The enrollment service's ``authority/`` directory: public files from the offline authority.

The hub's invitation contains them. Commands that change the key directory send them again.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.broker.inventory import load_inventory, render_inventory
from fleetfed.cloud_coordinator.authority.enrollment.decisions import ISSUERS_FILE, REVOCATIONS_FILE
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.authority.keys.admissions import MOVES_FILE
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.network import NETWORK_FILE, Network
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.messages import Revocations

INVENTORY_FILE: Final = "inventory.toml"
CA_BUNDLE_FILE: Final = "bundle-site.crt"
CRL_FILE: Final = "crl-site.pem"


def site_inventory_file(site: str) -> str:
    """Return the file name of the inventory of a site's broker."""
    return f"inventory-{site}.toml"


def member_ids(directory: Path) -> set[str]:
    """Return the IDs of the key directory's gateways, operators, devices and coordinator, including revoked ones."""
    inventory = load_inventory(directory / INVENTORY_FILE)
    return {*inventory.sites.values(), *inventory.operators, *inventory.members, *inventory.denied}


def public_files(keyring: Keyring) -> dict[str, bytes]:
    """Return the files that the service needs from the key directory, by name.

    Raises:
        ConfigError: the registry has no coordinator or gateway yet.
    """
    inventory = inventory_of(keyring)
    network = Network.load(keyring.directory)
    unrevoked_ids = {member.id for member in keyring.members if not member.revoked}
    brokers = {}
    for site, broker in network.brokers.items():
        if broker.id not in unrevoked_ids:
            broker = replace(broker, key="")
        brokers[site] = broker
    files = {
        INVENTORY_FILE: render_inventory(inventory).encode(),
        CA_BUNDLE_FILE: (keyring.directory / "tls" / f"bundle-{BrokerPort.SITE}.crt").read_bytes(),
        CRL_FILE: keyring.crl_file().read_bytes(),
        NETWORK_FILE: replace(network, brokers=brokers).to_toml(),
    }
    for site in brokers:
        served = [served_site for served_site in inventory.sites if network.broker_site(served_site) == site]
        text = ""
        if served:
            text = render_inventory(inventory_of(keyring, sites=served, list_devices=False))
        files[site_inventory_file(site)] = text.encode()
    enrollers = (member for member in keyring.members if member.role is MemberRole.ENROLLER)
    files[ISSUERS_FILE] = b"".join(bytes.fromhex(enroller.public_key) for enroller in enrollers)
    # The hub stores the files in this order. If the revocations came first, a moved device would appear to be revoked.
    if (keyring.directory / MOVES_FILE).exists():
        files[MOVES_FILE] = (keyring.directory / MOVES_FILE).read_bytes()
    signed = keyring.revocations()
    if signed is not None:
        files[REVOCATIONS_FILE] = signed
    return files


def import_files(enroller: Enroller, files: Mapping[str, bytes]) -> None:
    """Store the result of `public_files`.

    Raises:
        ConfigError: a name is invalid, or the files are from an outdated copy of the key directory.
    """
    if invalid := [name for name in files if not re.fullmatch(r"\w[\w.-]*", name)]:
        raise ConfigError(f"{invalid[0]!r} is not the name of a file of the authority")
    current = 0
    # A corrupt revocation list counts as version 0, so that the import can replace it.
    with suppress(ConfigError, StorageError):
        current = enroller.decisions.read().verifier.list_version
    version = decode_message(Revocations, files[REVOCATIONS_FILE])[0].version if REVOCATIONS_FILE in files else 0
    if version < current:
        raise ConfigError(
            f"the hub has the authority's revocation list {current}, but this key directory has {version}. "
            "Use the latest copy of the key directory"
        )
    for name, data in files.items():
        write_atomic(enroller.settings.authority / name, data)
    enroller.store_moves()
