"""The enrollment service's ``authority/`` directory: public files from the offline authority and the owners.

`fleetfed-enroll import` copies it from the key directory.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.broker.inventory import render_inventory
from fleetfed.cloud_coordinator.authority.enrollment.enroller import REVOCATIONS, Enroller
from fleetfed.cloud_coordinator.authority.keys import authoring
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.shared.clock import DAY
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.tuf import Targets
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.trust import MAX_BUNDLE, Directory, TrustBundle

INVENTORY: Final = "inventory.toml"
BUNDLE: Final = "bundle-site.crt"
CRL: Final = "crl-site.pem"
OWNERS: Final = "bundle.bin"
"""The owners' part of the trust metadata."""


def import_authority(keyring: Keyring, directory: Path) -> list[Path]:
    """Copy the public files of the key directory for the service; return their paths.

    Raises:
        ConfigError: the registry has no coordinator or gateway yet.
    """
    tls = keyring.directory / "tls"
    found = {
        INVENTORY: render_inventory(inventory_of(keyring)).encode(),
        BUNDLE: (tls / f"bundle-{BrokerPort.SITE}.crt").read_bytes(),
        CRL: keyring.crl_file().read_bytes(),
        OWNERS: owners_of(keyring).bundle(),
    }
    signed = keyring.revocations()
    if signed is not None:
        found[REVOCATIONS] = signed
    for name, data in found.items():
        write_atomic(directory / name, data)
    return [directory / name for name in found]


def sign_metadata(enroller: Enroller, *, now: int, days: int) -> bytes:
    """Sign the service's part of the trust metadata, and return it together with the owners' part.

    It is the ``devices`` delegation of TUF and names the latest revocation list, so that a member notices if that list
    is withheld. The coordinator signs both parts as current.

    Args:
        enroller: the service that signs.
        now: unix milliseconds.
        days: validity in days.

    Raises:
        ConfigError: the owners' part was not imported, or does not list this service.
    """
    path = enroller.settings.authority / OWNERS
    if not path.exists():
        raise ConfigError(f"{path} does not exist. Run `fleetfed-enroll import`")
    try:
        bundle = codec.decode(TrustBundle, path.read_bytes(), limit=MAX_BUNDLE)
        listed = tuf.keys_of(tuf.parse(Targets, bundle.targets).signed, tuf.DEVICES)
    except RemoteProtocolError as error:
        raise ConfigError(f"{path}: {error}; run `fleetfed-enroll import` again") from error
    if enroller.identity.key.id not in listed:
        raise ConfigError(
            "the trust metadata does not list this service yet. Ask the owners to run `fleetfed keys sign`, then run "
            "`fleetfed-enroll import`"
        )
    latest = Directory(revocations=enroller.revocations_version())
    metadata, data = authoring.devices(enroller.next_metadata(now=now), now + days * DAY, latest)
    tuf.sign(metadata, enroller.identity.key)
    return codec.encode(replace(bundle, devices=metadata.to_bytes(), files={**bundle.files, files.DIRECTORY: data}))
