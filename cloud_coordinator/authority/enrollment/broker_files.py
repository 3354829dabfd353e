"""Write the files that brokers need: authorities, TLS revocation lists and the access list.

``out/current`` is a symlink to an immutable directory. One rename of the link replaces all files, so a broker never
combines an old access list with a new revocation list. A broker's configuration names ``out/current/acl``,
``out/current/ca.pem`` and ``out/current/crl.pem``.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import secrets
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from cryptography import x509

from fleetfed.broker.inventory import BrokerMember, Inventory, load_inventory
from fleetfed.broker.render import render_acl
from fleetfed.cloud_coordinator.authority.enrollment.authority import CA_BUNDLE_FILE, CRL_FILE, INVENTORY_FILE
from fleetfed.cloud_coordinator.authority.enrollment.config import BrokerFiles
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.authority.keys.external_ca import is_list_signed
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import DISK, write_atomic
from fleetfed.shared.wire.topics import MemberKind

_log = logging.getLogger(__name__)

CURRENT_LINK_NAME: Final = "current"
_PEM_CRL_FOOTER: Final = b"-----END X509 CRL-----"
_RELOAD_TIMEOUT_SECONDS: Final = 60


def read_tls_files(authority: Path) -> tuple[bytes, bytes]:
    """Return the CA certificates and the TLS revocation lists in the directory of the authority's files, as PEM.

    Raises:
        ConfigError: a file is missing, or a revocation list is corrupt.
    """
    try:
        bundle = (authority / CA_BUNDLE_FILE).read_bytes()
        crl = (authority / CRL_FILE).read_bytes()
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}; run `fleetfed keys publish`") from error
    try:
        # A broker that loads a corrupt list rejects every client.
        _verify_lists(crl, x509.load_pem_x509_certificates(bundle))
    except (ValueError, x509.InvalidVersion) as error:
        raise ConfigError(f"{authority / CRL_FILE}: {error}; run `fleetfed keys publish`") from error
    return bundle, crl


def _verify_lists(pem: bytes, authorities: list[x509.Certificate]) -> None:
    """Raise `ValueError` unless the text consists of revocation lists that these CAs have signed."""
    *lists, trailing = pem.split(_PEM_CRL_FOOTER)
    if not lists or trailing.strip():
        raise ValueError("it does not end with a revocation list")
    for text in lists:
        if not is_list_signed(x509.load_pem_x509_crl(text + _PEM_CRL_FOOTER), authorities):
            raise ValueError(f"a revocation list is not signed by a CA in {CA_BUNDLE_FILE}")


def broker_files(
    enroller: Enroller, inventory: str, *, now: Milliseconds, listed: bool = False, topic_prefix: str = ""
) -> dict[str, bytes]:
    """Return a broker's files by name.

    Args:
        enroller: the service.
        inventory: the file name of the broker's inventory in the ``authority/`` directory.
        now: unix milliseconds.
        listed, topic_prefix: as in `BrokerFiles`.

    Raises:
        ConfigError: an imported file is missing or invalid.
    """
    authority = enroller.settings.authority
    bundle, crl = read_tls_files(authority)
    acl = "# No site of this broker has a gateway, so nobody has access.\n"
    if not (authority / inventory).exists() or (authority / inventory).stat().st_size:
        members = _with_enrolled(load_inventory(authority / inventory), enroller, listed)
        acl = render_acl(dataclasses.replace(members, topic_prefix=topic_prefix))
    return {"ca.pem": bundle + enroller.tls_authority, "crl.pem": crl + enroller.crl(now=now), "acl": acl.encode()}


def write_broker_files(enroller: Enroller, settings: BrokerFiles, *, now: Milliseconds) -> Path:
    """Atomically replace an existing broker's files and reload the broker. Return the files' directory.

    Raises:
        ConfigError: an imported file is missing or invalid, or the directory cannot be written.
    """
    files = broker_files(enroller, INVENTORY_FILE, now=now, listed=settings.listed, topic_prefix=settings.topic_prefix)
    try:
        replace_all(settings.out, files)
    except OSError as error:
        raise ConfigError(f"cannot write to {settings.out}: {error.strerror}") from error
    if settings.reload:
        _reload(settings.reload)
    return settings.out / CURRENT_LINK_NAME


def replace_all(out: Path, files: Mapping[str, bytes]) -> None:
    """Atomically make ``out/current`` contain exactly these files."""
    directory = out / f"v-{secrets.token_hex(8)}"
    for name, data in files.items():
        write_atomic(directory / name, data)
    link = out / f".{CURRENT_LINK_NAME}.{secrets.token_hex(4)}"
    link.symlink_to(directory.name)
    previous_directory = (out / CURRENT_LINK_NAME).resolve() if (out / CURRENT_LINK_NAME).is_symlink() else None
    os.replace(link, out / CURRENT_LINK_NAME)
    DISK.sync(out)
    for old in out.glob("v-" + "[0-9a-f]" * 16):
        # The previous directory stays, because a broker may be reading it.
        if old not in (directory, previous_directory) and old.resolve() not in (
            directory.resolve(),
            previous_directory,
        ):
            try:
                shutil.rmtree(old)
            except OSError as error:
                # Another user may own the directory. Only warn, because the broker must still reload the new files.
                _log.warning("cannot delete %s, which is no longer needed: %s", old, error.strerror)


def _with_enrolled(base: Inventory, enroller: Enroller, listed: bool) -> Inventory:
    members = {name: member for name, member in base.members.items() if listed or member.kind is not MemberKind.DEVICE}
    denied = set(base.denied)
    for device, _ in enroller.devices():
        if device.id in {*base.members, *base.operators, *base.sites.values()}:
            raise ConfigError(
                f"{device.id} has two identities, one from this enrollment service and one from the offline "
                "authority; revoke one of them"
            )
        if device.is_excluded or (listed and device.site not in base.sites):
            denied.add(device.id)
            continue
        # Admit this device even if the offline authority has revoked an earlier member with the same id.
        denied.discard(device.id)
        if listed:
            members[device.id] = BrokerMember(MemberKind.DEVICE, device.site)
    return dataclasses.replace(base, members=members, denied=tuple(denied))


def _reload(command: tuple[str, ...]) -> None:
    try:
        process = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_RELOAD_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        _log.error("cannot run the reload command, so the broker still uses the old files: %s", error)
        return
    if process.returncode:
        _log.error(
            "the broker may still be using the old files, so reload it manually: %s exited with %d: %s",
            command[0],
            process.returncode,
            process.stderr,
        )
