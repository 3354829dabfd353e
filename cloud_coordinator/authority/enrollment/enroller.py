"""Issue certificates to the devices that the authority has admitted. No sockets; the caller supplies the time.

A request is signed by the key that it is for, and verified before it is parsed. Every action is in the audit log.
Rejections are only counted, because anybody can cause them.
"""

from __future__ import annotations

import ssl
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from typing import Final

from cryptography.hazmat.primitives.serialization import Encoding

from fleetfed.cloud_coordinator.authority.enrollment.config import EnrollConfig
from fleetfed.cloud_coordinator.authority.enrollment.decisions import DecisionFiles
from fleetfed.cloud_coordinator.authority.enrollment.store import (
    Device,
    EnrollmentStore,
    IssuedCertificate,
    Token,
    register_error,
)
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.tls_authority import (
    ClientKey,
    RevokedCertificate,
    TlsAuthority,
    read_request,
)
from fleetfed.shared.audit.log import AuditEntry, AuditLog
from fleetfed.shared.clock import DAY
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust import admission, certificates, enrollment
from fleetfed.shared.trust.certificates import SERIALS, Certificate, Role
from fleetfed.shared.trust.device_names import safe_name
from fleetfed.shared.trust.enrollment import ANSWER, REQUEST, OpenedMessage
from fleetfed.shared.trust.identity import TLS_DIRECTORY, Identity
from fleetfed.shared.trust.invitation import pin
from fleetfed.shared.trust.keys import unreadable
from fleetfed.shared.wire.admission import AdmittedDevice, Grant
from fleetfed.shared.wire.enrollment import IMAGE_PREFIX, SPENT_ALL, EnrollAnswer, EnrollRequest, Purpose
from fleetfed.shared.wire.topics import CLOUD_SITE

_ANSWERS_KEPT: Final = 30 * DAY
"""For this long, a device that lost an answer can repeat its request, and an expired token is listed."""
_RENEWABLE: Final = 4
"""A certificate is not renewed before a quarter of its lifetime has passed."""


def create_state(settings: EnrollConfig, *, now: int) -> None:
    """Create the device registry, the audit log and the TLS authority, unless the service has them.

    Raises:
        ConfigError: the identity is invalid.
    """
    state = settings.state
    own = Identity.load(settings.identity, role=Role.ENROLLER)
    if (state / "ca.key").exists():
        return
    # The service can replace this file, and `sudo fleetfed join` runs outside the service's sandbox.
    if own.key.needs_library:
        raise ConfigError(f"the key in {settings.identity} is not the invitation's. Stop the service, and join again")
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    EnrollmentStore(state / "enroll.sqlite").close()
    AuditLog(state, own.key, own.encoded_certificate).append(now=now)
    fleet = own.certificate.fleet
    name = own.certificate.id
    TlsAuthority.create(state / "ca.crt", state / "ca.key", fleet, name, now=now, devices=True)


class Enroller:
    """The enrollment service without its network. Its methods may be called from any thread.

    Args:
        settings: settings from ``enroll.toml``.

    Attributes:
        server_ca: the CA certificate that the fleet's servers are verified with, PEM.
        decisions: the authority's revocations and moves.
        rejected: rejected requests by reason, since the start.
        issued: certificates issued since the start.

    Raises:
        ConfigError: a file is missing or invalid.
        StorageError: the registry is corrupt.
    """

    def __init__(self, settings: EnrollConfig) -> None:
        self.settings = settings
        self.identity = Identity.load(settings.identity, role=Role.ENROLLER)
        self.rejected: Counter[RejectReason] = Counter()
        self.issued = 0
        self._fleet = self.identity.certificate.fleet
        self._authority = TlsAuthority.open(settings.state / "ca.crt", settings.state / "ca.key")
        authorities = settings.identity / TLS_DIRECTORY / "ca.pem"
        try:
            self.server_ca = authorities.read_bytes()
        except OSError as error:
            raise unreadable(authorities, error) from error
        self._audit = AuditLog(
            settings.state, self.identity.key, self.identity.encoded_certificate, keep=settings.keep_audit
        )
        self._lock = threading.Lock()
        register = settings.state / "enroll.sqlite"
        if not register.exists():
            raise ConfigError(f"{settings.state} contains no device registry; restore it from a backup")
        if not register.stat().st_size:
            # SQLite takes an empty file for a new database.
            raise register_error(ValueError("it is empty"), register)
        self.decisions = DecisionFiles(settings.authority, self.identity)
        self._store = EnrollmentStore(register)

    def close(self) -> None:
        """Close the registry."""
        with self._lock:
            self._store.close()

    # --- Tokens -------------------------------------------------------------------------------------------------------

    def add_token(
        self,
        grant: Grant,
        *,
        lifetime: int,
        trust: tuple[bytes, bytes, bytes],
        now: int,
        uses: int = 1,
        spent: int | None = None,
    ) -> Token:
        """Let devices enroll with an invitation.

        Args:
            grant: what the authority signed.
            lifetime: milliseconds until the token expires.
            trust: the root, the bundle and the revocation list that the device receives.
            now: unix milliseconds.
            uses: how many devices may enroll with it.
            spent: participations that the device's ledger begins with; None for all of them if the hardware is known.

        Raises:
            ConfigError: the device's id or the invitation's number is taken.
        """
        token = Token(
            **asdict(grant), spent_rounds=spent, created=now, expires=now + lifetime, trust=pin(*trust).hex(), uses=uses
        )
        with self._writing():
            if grant.device and self._store.device(id=grant.device) is not None:
                raise ConfigError(f"{grant.device} has already been enrolled, and IDs are never reused")
            if self._store.knows_invitation(grant.number):
                raise ConfigError(f"the random label {token.label} is already in use. Repeat the command")
            self._store.add(token)
            # This outlives the token, for `_adopt`.
            self._store.put_fact(f"invitation {grant.number}", b"")
            for name, content in zip(("root", "bundle", "revocations"), trust, strict=True):
                self._store.put_fact(f"{name} {token.trust}", content)
            self._record(
                "authority", "token.create", now, token=token.label, owner=token.owner, site=token.site, uses=uses
            )
        return token

    def tokens(self) -> list[Token]:
        """Return all tokens, latest first."""
        with self._lock:
            return list(map(self.decisions.read().apply_to_token, self._store.tokens()))

    # --- Requests -----------------------------------------------------------------------------------------------------

    def answer(self, data: bytes, *, now: int, purpose: Purpose | None = None) -> bytes:
        """Process a request and return the sealed answer.

        Args:
            data: request, sealed by the device.
            now: unix milliseconds.
            purpose: required purpose of the request; None for any.

        Raises:
            RemoteProtocolError: the request is rejected and counted; nothing has changed.
            StorageError: the registry cannot be written.
        """
        try:
            request = REQUEST.open(data)
            if purpose is not None and request.body.purpose is not purpose:
                raise RemoteProtocolError(
                    RejectReason.MALFORMED, f"this endpoint does not accept {request.body.purpose} requests"
                )
            key, tls_key = read_request(request.body.tls_request)
            with self._writing():
                kept = self._store.answer(request.digest)
                if kept is not None:
                    return kept
                if request.body.fleet not in ("", self._fleet):
                    raise RemoteProtocolError(RejectReason.WRONG_FLEET, f"fleet {request.body.fleet} is unknown")
                if request.body.purpose is Purpose.ENROLL:
                    answer = self._enroll(request, key, tls_key, now)
                else:
                    answer = self._renew(request, key, tls_key, now)
        except RemoteProtocolError as error:
            self.rejected[error.reason] += 1
            raise
        return answer

    def _enroll(self, request: OpenedMessage[EnrollRequest], key: ClientKey, tls_key: bytes, now: int) -> bytes:
        ask = request.body
        token = self._token(ask, now)
        admitted = admission.admit(token.grant, request.key, ask.endorsement)
        if not self._is_admitted(admitted):
            raise RemoteProtocolError(
                RejectReason.BAD_TOKEN, f"invitation {token.label} did not sign this device's key"
            )
        self._check_unique(admitted, tls_key)
        hardware = enrollment.hardware_hash(token.owner, ask.hardware)
        # Boards from one image, without serial numbers, cannot be told apart.
        earlier = [] if token.uses > 1 and ask.hardware.startswith(IMAGE_PREFIX) else self._store.hardware(hardware)
        for each in map(self.decisions.read().apply, earlier):
            if not each.is_excluded:
                raise RemoteProtocolError(
                    RejectReason.CLONED_KEY,
                    f"this hardware is already enrolled as {each.id}. If this is another board from the same disk "
                    "image, give it a unique name with --hardware. If the keys were lost, the operator must first run "
                    f"`fleetfed revoke {each.id}`",
                )
        # A device that lost its keys may have lost its ledger too, so its spent budget is unknown.
        spent = token.spent_rounds if token.spent_rounds is not None else (SPENT_ALL if earlier else 0)
        device = Device(
            **asdict(admitted),
            tls_key=tls_key,
            hardware=hardware,
            spent_rounds=spent,
            enrolled=now,
            name=safe_name(ask.name),
        )
        self._store.add(device)
        self._store.use_token(token.number)
        return self._issue(device, request, key, {"token": token.label}, now, trust=token.trust)

    def _is_admitted(self, device: AdmittedDevice) -> bool:
        return admission.is_admitted(device, self._fleet, self.identity.authority_key)

    def _check_unique(self, device: AdmittedDevice, tls_key: bytes) -> None:
        if self._store.device(public_key=device.public_key) is not None or self._store.knows_tls_key(tls_key):
            raise RemoteProtocolError(
                RejectReason.CLONED_KEY,
                "this key has already been enrolled, and two devices cannot share a key; generate new keys",
            )
        if self._store.device(id=device.id) is not None:
            raise RemoteProtocolError(
                RejectReason.CLONED_KEY, f"{device.id} is already enrolled; ask for a new invitation"
            )
        if self._store.device(serial=device.serial) is not None:
            raise RemoteProtocolError(
                RejectReason.CLONED_KEY, "this key has the serial number of another device; join again with new keys"
            )

    def _token(self, ask: EnrollRequest, now: int) -> Token:
        token = self._store.token(ask.invitation)
        if token is None:
            raise RemoteProtocolError(RejectReason.BAD_TOKEN, "the invitation is unknown, or expired long ago")
        token = self.decisions.read().apply_to_token(token)
        match token.state(now):
            case "revoked":
                raise RemoteProtocolError(RejectReason.BAD_TOKEN, f"invitation {token.label} has been revoked")
            case "used":
                raise RemoteProtocolError(
                    RejectReason.SPENT_TOKEN, f"invitation {token.label} is used up ({token.used} of {token.uses})"
                )
            case "expired":
                raise RemoteProtocolError(RejectReason.EXPIRED, f"invitation {token.label} has expired")
        return token

    def _renew(self, request: OpenedMessage[EnrollRequest], key: ClientKey, tls_key: bytes, now: int) -> bytes:
        stored = self._store.device(public_key=request.key) or self._adopt(request, tls_key, now)
        device = self.decisions.read().apply(stored)
        if device.revoked:
            raise RemoteProtocolError(RejectReason.REVOKED, f"{device.id} is revoked")
        if device.locked_out:
            raise RemoteProtocolError(RejectReason.REVOKED, f"an operator has locked {device.id} out")
        if tls_key != device.tls_key:
            raise RemoteProtocolError(RejectReason.CLONED_KEY, f"{device.id} is enrolled with a different TLS key")
        issued = self._store.certificates(device.id)
        if issued and self._is_fresh(issued[-1], device, now):
            # The device only checks in, lost the last answer, or has a wrong clock.
            return self._answer(device, issued[-1], request)
        about = {}
        if enrollment.hardware_hash(device.owner, request.body.hardware) != device.hardware:
            about["hardware"] = "changed since enrollment"
        if not issued:
            about["registry"] = "restored from the device's certificate"
        self._store.update_admission(device)
        return self._issue(device, request, key, about, now)

    def _is_fresh(self, issued: IssuedCertificate, device: Device, now: int) -> bool:
        if issued.serial != device.serial or certificates.issuer(issued.encoded) != self.identity.key.id:
            return False
        return now < issued.not_before + (issued.not_after - issued.not_before) // _RENEWABLE

    def _adopt(self, request: OpenedMessage[EnrollRequest], tls_key: bytes, now: int) -> Device:
        """Register a device that a lost or stolen registry had. A new hub therefore needs nothing from the old one.

        An admission alone is not enough, because it would bypass its invitation's count and expiry.
        """
        encoded = request.body.certificate
        issuer = self.decisions.read().issuers.get(certificates.issuer(encoded)) if encoded else None
        if issuer is None:
            raise RemoteProtocolError(RejectReason.NOT_ENROLLED, "this key has no certificate; join with an invitation")
        admitted = admission.claimed_by(certificates.verify(encoded, issuer))
        if admitted.public_key != request.key or not self._is_admitted(admitted):
            raise RemoteProtocolError(RejectReason.BAD_CERTIFICATE, "the authority did not admit this key")
        # A stolen key of an earlier hub must not bypass the count of an invitation that this registry has kept.
        is_counted_here = self._store.fact(f"invitation {admitted.serial // SERIALS}") is not None
        if is_counted_here and issuer != self.identity.key.public:
            raise RemoteProtocolError(
                RejectReason.NOT_ENROLLED, "this key did not enroll here; join with an invitation"
            )
        self._check_unique(admitted, tls_key)
        hardware = enrollment.hardware_hash(admitted.owner, request.body.hardware)
        device = Device(
            **asdict(admitted),
            tls_key=tls_key,
            hardware=hardware,
            spent_rounds=0,
            enrolled=now,
            name=safe_name(request.body.name),
        )
        self._store.add(device)
        return device

    def _issue(
        self,
        device: Device,
        request: OpenedMessage[EnrollRequest],
        key: ClientKey,
        about: dict[str, str],
        now: int,
        *,
        trust: str = "",
    ) -> bytes:
        """Issue a certificate, log it and return the answer; needs an open transaction."""
        days = self.settings.days
        certificate = Certificate(
            **asdict(device.admitted), role=Role.DEVICE, fleet=self._fleet, not_before=now, not_after=now + days * DAY
        )
        encoded = certificates.issue(certificate, self.identity.key)
        tls_certificate = self._authority.issue(device.id, MemberRole.DEVICE, key, now=now, days=days)
        tls = tls_certificate.public_bytes(Encoding.DER)
        issued = IssuedCertificate(
            serial=certificate.serial,
            device=device.id,
            not_before=certificate.not_before,
            not_after=certificate.not_after,
            encoded=encoded,
            tls=tls,
            tls_serial=f"{tls_certificate.serial_number:x}",
        )
        self._store.add(issued)
        answer = self._answer(device, issued, request, trust)
        self._store.add_answer(request.digest, answer, now)
        entry = AuditEntry(
            who=device.id,
            what=f"device.{request.body.purpose}",
            about={"owner": device.owner, "site": device.site, "serial": issued.serial, **about},
        )
        self._audit.append(entry, now=now)
        self.issued += 1
        return answer

    def _answer(
        self, device: Device, issued: IssuedCertificate, request: OpenedMessage[EnrollRequest], trust: str = ""
    ) -> bytes:
        network = Network.load(self.settings.authority)
        served_by = network.broker_site(device.site)
        broker = network.brokers.get(served_by)
        return ANSWER.close(
            EnrollAnswer(
                request=request.digest,
                authority=self.identity.authority_key,
                issuer=self.identity.encoded_certificate,
                certificate=issued.encoded,
                tls_certificate=ssl.DER_cert_to_PEM_cert(issued.tls).encode(),
                tls_authorities=self.server_ca,
                spent=device.spent_rounds,
                root=self._store.fact(f"root {trust}") or b"",
                bundle=self._store.fact(f"bundle {trust}") or b"",
                revocations=self._store.fact(f"revocations {trust}") or b"",
                # A device reaches the hub's own broker by the name that it knows the hub by.
                broker_host="" if broker is None or (broker.id and served_by == CLOUD_SITE) else broker.host,
                broker_port=broker.port if broker else 0,
            ),
            self.identity.key,
        )

    # --- Lockouts -----------------------------------------------------------------------------------------------------

    def lock_out(self, names: Sequence[str], *, who: str, now: int) -> None:
        """Make the brokers and this service reject devices, and cancel invitations.

        Rounds are not affected: only the authority revokes a device.

        Args:
            names: ids of devices, and labels of invitations.
            who: the operator, for the audit log.
            now: unix milliseconds.

        Raises:
            ConfigError: a name is unknown. Nothing has changed.
        """
        with self._writing():
            numbers = {name: admission.number_of(name) for name in names}
            known = {name: each for name, each in numbers.items() if each and self._store.knows_invitation(each)}
            devices = self._named([name for name in numbers if name not in known])
            for each in devices:
                if not each.locked_out:
                    self._store.lock_out(each.id, now)
                    self._record(who, "device.lock_out", now, id=each.id, owner=each.owner, site=each.site)
            for label, number in known.items():
                self._store.revoke_token(number, now)
                self._record(who, "token.revoke", now, token=label)

    def unlock(self, names: Sequence[str], *, who: str, now: int) -> None:
        """Undo `lock_out` for devices.

        Raises:
            ConfigError: a name is unknown, or the authority has revoked the device. Nothing has changed.
        """
        with self._writing():
            devices = self._named(names)
            for each in devices:
                if each.revoked:
                    raise ConfigError(f"the authority has revoked {each.id}, which cannot be undone. Invite it again")
            for each in devices:
                if each.locked_out:
                    self._store.lock_out(each.id, 0)
                    self._record(who, "device.unlock", now, id=each.id, owner=each.owner, site=each.site)

    def find(self, names: Sequence[str]) -> list[Device]:
        """Return the devices with these ids; raise `ConfigError` if one is unknown."""
        with self._lock:
            return self._named(names)

    def _named(self, names: Sequence[str]) -> list[Device]:
        decisions = self.decisions.read()
        found = []
        for name in names:
            device = self._store.device(id=name)
            if device is None and name.startswith("i-"):
                raise ConfigError(f"{name} is neither a device nor an open invitation; see `fleetfed invite list`")
            if device is None:
                raise ConfigError(f"{name} is not enrolled at the hub; see `fleetfed members`")
            found.append(decisions.apply(device))
        return found

    def crl(self, *, now: int) -> bytes:
        """Return the TLS revocation list of enrolled devices, PEM."""
        with self._lock:
            devices = map(self.decisions.read().apply, self._store.devices())
            void = {each.id: each.locked_out or each.revoked for each in devices if each.is_excluded}
            # RFC 5280 section 3.3: an expired certificate may leave the list; its date is rejected anyway.
            revoked = [
                RevokedCertificate(int(each.tls_serial, 16), void[each.device])
                for each in self._store.certificates()
                if each.device in void and each.not_after > now - DAY
            ]
            return self._authority.revocation_list(revoked, now=now)

    @property
    def tls_authority(self) -> bytes:
        """Return the certificate that brokers trust for enrolled devices, PEM."""
        return self._authority.pem

    # --- Reading ------------------------------------------------------------------------------------------------------

    def devices(self) -> list[tuple[Device, IssuedCertificate]]:
        """Return all devices with their latest certificates, oldest first."""
        with self._lock:
            latest = {each.device: each for each in self._store.certificates()}
            devices = map(self.decisions.read().apply, self._store.devices())
            return [(device, latest[device.id]) for device in devices]

    def names(self) -> dict[str, str]:
        """Return the names of the devices that have one, by ID."""
        with self._lock:
            return self._store.names()

    def delete_name(self, device: str, *, who: str, now: int) -> None:
        """Delete a device's name, if it has one. The audit log gets only the ID."""
        with self._writing():
            if self._store.delete_name(device):
                self._record(who, "device.delete_name", now, id=device)
        with self._lock:
            self._store.erase_deleted()

    def store_moves(self) -> None:
        """Copy the authority's moves into the registry, so that files from a restored key directory lose none."""
        with self._writing():
            decisions = self.decisions.read()
            for name in decisions.moves:
                device = self._store.device(id=name)
                if device is not None and (moved := decisions.apply(device)).serial != device.serial:
                    self._store.update_admission(moved)

    def tidy(self, *, now: int) -> None:
        """Delete answers, tokens and certificates that no device can need any more."""
        with self._writing():
            self._store.forget_answers(now - _ANSWERS_KEPT)
            self._store.forget_tokens(now - _ANSWERS_KEPT)
            self._store.forget_certificates()

    def check_audit_log(self, *, now: int) -> None:
        """Note in the audit log if it was truncated since the last call; other processes append to it too."""
        with self._writing():
            self._audit.append(now=now)

    # --- Inside -------------------------------------------------------------------------------------------------------

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Open a transaction."""
        with self._lock, self._store.transaction():
            yield

    def _record(self, who: str, what: str, now: int, **about: str | int) -> None:
        self._audit.append(AuditEntry(who=who, what=what, about=about), now=now)
