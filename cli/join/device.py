"""Give a device its identity, or repair it. This runs as the owner of the device's directory."""

from __future__ import annotations

import argparse
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.cli.join import repair
from fleetfed.cli.join.anchor import Anchor, Offer
from fleetfed.cli.join.services import UNASSIGNED_HOST, JoinRecord, LocalService
from fleetfed.device.config import DeviceConfig
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.device.enrollment.enroll import renew
from fleetfed.device.enrollment.hardware import hardware_name
from fleetfed.device.enrollment.invited import InvitedDevice
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.keystore.tpm import TOKEN_SEPARATOR
from fleetfed.shared.mqtt.assignment import ASSIGNMENT_FILE
from fleetfed.shared.node.hub_client import NotReachedError, fetch_ca
from fleetfed.shared.system import console
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.identity import CERTIFICATE_FILE, FLEET_FILE, KEY_FILE, Identity
from fleetfed.shared.trust.invitation import Invitation, pin, trust_pin

_HUB_RETRY_INTERVAL_SECONDS: Final = 5.0


class DeviceJoin:
    """One use of a device's invitation.

    Args:
        service: The device.
        settings: The device's validated settings.
        invitation: The invitation.
        options: The command line.
        anchors: The trust anchors of this machine's services. The device's own anchor, if any, comes first.
    """

    def __init__(
        self,
        service: LocalService,
        settings: DeviceConfig,
        invitation: Invitation,
        options: argparse.Namespace,
        anchors: Sequence[Anchor],
    ) -> None:
        self._service = service
        self._settings = settings
        self._invitation = invitation
        self._options = options
        self._anchors = anchors
        self._board = options.hardware or hardware_name(service.directory)
        self._token = pin(invitation.token.encode()).hex()

    def run(self, record: JoinRecord | None, invited_settings: str) -> JoinRecord | None:
        """Enroll unless the device has an identity. Return its record; None while a request waits for its response.

        Raises:
            ConfigError: The hub rejects the invitation, or the identity is from another authority.
            NotReachedError: The hub did not answer in time.
        """
        is_repeated = record is not None and (record.token, record.hardware) == (self._token, self._board)
        has_identity = (self._settings.identity / FLEET_FILE).exists()
        if not has_identity or (self._options.replace and not is_repeated):
            if not self._enroll():
                return None
            self._print_name()
            return self._record(invited_settings)
        if record is None:
            self._check_unrecorded_identity()
            return self._record(invited_settings)
        if record.token != self._token:
            console.print_lines(
                f"{record.id} has already joined, so the invitation was not used. For a new identity, add --replace.",
                file=sys.stderr,
            )
        if self._is_other_board(record):
            console.print_lines(
                f"warning: {record.id} enrolled on other hardware. If this disk is a copy, join again with --replace.",
                file=sys.stderr,
            )
        return record

    def _print_name(self) -> None:
        name = EnrollmentConfig.load(self._settings.identity).name
        if name:
            line = f"Operators see this device as {name}."
        else:
            line = "This device's name is withheld from operators."
        console.print_lines(line, file=sys.stderr)

    def _is_other_board(self, record: JoinRecord) -> bool:
        # If the device enrolled with --hardware, that name cannot be compared with the detected one.
        if not self._options.hardware and EnrollmentConfig.load(self._settings.identity).hardware:
            return False
        return record.hardware != self._board

    def _enroll(self) -> bool:
        """Enroll and return True. With ``--request``, only write the request file and return False."""
        options = self._options
        name = ""
        if self._settings.share_name:
            name = options.hardware or socket.gethostname()
        device = InvitedDevice(
            self._settings.identity,
            self._invitation,
            hardware=options.hardware,
            name=name,
            seal=options.tpm,
            check=self._anchor,
        )
        if options.request:
            write_atomic(options.request, device.request(), mode=0o600)
            return False
        with _removed_if_empty(self._service.directory):
            if options.response:
                _accept_file(device, options.response)
            else:
                _retry(lambda: device.enroll(self._settings.broker), options.timeout)
        return True

    def _check_unrecorded_identity(self) -> None:
        """Check an identity that has no record, because the record was lost or an earlier join was interrupted."""
        identity = Identity.load(self._settings.identity)
        if (
            trust_pin(identity.authority_key, identity.root, identity.bundle, identity.revocations)
            != self._invitation.root
        ):
            raise ConfigError(
                f"{self._settings.identity} has another authority or other trust metadata than the invitation. "
                "Use its original invitation. To get a new identity, add --replace"
            )

    def _anchor(self, directory: Path) -> Anchor:
        """Return the anchor for an identity; raise `ConfigError` if this machine trusts another authority."""
        identity = Identity.load(directory)
        offer = Offer(authority=identity.authority_key, root=identity.root, bundle=identity.bundle)
        accepted = [anchor.accept(offer) for anchor in self._anchors]
        return accepted[0] if accepted else Anchor.pinned(offer)

    def _record(self, invited_settings: str) -> JoinRecord:
        directory = self._settings.identity
        record = JoinRecord(
            fleet=self._invitation.fleet,
            ca=self._invitation.ca.hex(),
            anchor=self._anchor(directory),
            id=Identity.load(directory).certificate.id,
            settings=invited_settings,
            name=EnrollmentConfig.load(directory).name,
        )
        is_sealed = self._options.tpm or TOKEN_SEPARATOR in self._invitation.token
        return replace(record, hardware=self._board, token=self._token, tpm=is_sealed)


def restore_public_files(settings: DeviceConfig, record: JoinRecord) -> list[str]:
    """Restore a device's lost public files from its record and its hub; return their names.

    Raises:
        ConfigError, RemoteProtocolError: The hub rejects the device.
        NotReachedError: The hub did not answer.
    """
    identity = settings.identity
    if repair.corrupt_files(identity, (FLEET_FILE, KEY_FILE, CERTIFICATE_FILE, "tls/key.pem", "trust/bundle.bin")):
        return []
    names = ["trust/root.json", "tls/ca.pem", "tls/cert.pem"]
    url = EnrollmentConfig.load(identity).url
    if not url:
        return []
    if settings.broker.host == UNASSIGNED_HOST:
        names.append(ASSIGNMENT_FILE)
    lost = repair.corrupt_files(identity, names)
    if "trust/root.json" in lost:
        write_atomic(identity / "trust/root.json", record.anchor.roots[-1].encode())
    if "tls/ca.pem" in lost:
        write_atomic(identity / "tls/ca.pem", fetch_ca(url, bytes.fromhex(record.ca), via=settings.broker))
    if "tls/cert.pem" in lost or ASSIGNMENT_FILE in lost:
        renew(identity, now=unix_ms(), via=settings.broker)
    still_lost = repair.corrupt_files(identity, lost)
    return [f"{identity.name}/{name}" for name in lost if name not in still_lost]


def _accept_file(device: InvitedDevice, path: Path) -> None:
    try:
        answer = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}. Copy it from the hub") from error
    try:
        device.accept(answer)
    except RemoteProtocolError as error:
        raise ConfigError(
            f"{path} is not the output of `fleetfed enroller sign` for this device's latest request ({error})"
        ) from error


def _retry(attempt: Callable[[], None], seconds: float) -> None:
    """Retry for up to ``seconds``. The hub may be starting, or rate-limiting many boards behind one address."""
    deadline = time.monotonic() + seconds
    reported = ""
    while True:
        try:
            return attempt()
        except NotReachedError as error:
            if time.monotonic() + _HUB_RETRY_INTERVAL_SECONDS > deadline:
                raise
            if str(error) != reported:
                reported = str(error)
                console.print_lines(f"{error}. Retrying for up to {seconds:.0f} s.", file=sys.stderr)
        time.sleep(_HUB_RETRY_INTERVAL_SECONDS)


@contextmanager
def _removed_if_empty(directory: Path) -> Iterator[None]:
    """Create a private directory. If it stays empty, remove it with the parents that were created for it."""
    created = [path for path in (directory, *directory.parents) if not path.exists()]
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        yield
    finally:
        with suppress(OSError):
            for path in created:
                path.rmdir()
