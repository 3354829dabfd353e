"""Issue certificates to devices in exchange for tokens. No sockets; the caller supplies the time.

A request is signed by the key that it is for, and verified before it is parsed. Every action is in the audit log.
Rejections are only counted, because anybody can cause them.
"""

from __future__ import annotations

import os
import re
import ssl
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.serialization import Encoding

from fleetfed.cloud_coordinator.authority.enrollment.config import EnrollConfig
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
from fleetfed.shared.audit.log import LOG, AuditEntry, AuditLog, Trimmed
from fleetfed.shared.clock import DAY
from fleetfed.shared.errors import ConfigError, LocalProtocolError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust import certificates, enrollment
from fleetfed.shared.trust.certificates import SERIALS, Certificate, Role
from fleetfed.shared.trust.enrollment import ANSWER, REQUEST, OpenedMessage
from fleetfed.shared.trust.identity import TLS_DIRECTORY, Identity
from fleetfed.shared.trust.invitation import pin
from fleetfed.shared.trust.keys import unreadable
from fleetfed.shared.wire.enrollment import IMAGE_PREFIX, SPENT_ALL, TOKEN_SIZE, EnrollAnswer, EnrollRequest, Purpose
from fleetfed.shared.wire.envelope import MessageKind, decode_message, key_id
from fleetfed.shared.wire.limits import MAX_REVOKED
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.revocations import extension_of
from fleetfed.shared.wire.topics import CLOUD_SITE, check_id

REVOCATIONS: Final = "revocations.bin"
_ANSWERS_KEPT: Final = 30 * DAY
"""For this long, a device that lost an answer can repeat its request, and an expired token is listed."""
DEVICE_PREFIX: Final = "d-"
"""Prefix of the ids of enrolled devices, so that no token can be made for a gateway's id."""
_LABEL_PREFIX: Final = "i-"
_RENEWABLE: Final = 4
"""A certificate is not renewed before a quarter of its lifetime has passed."""


@dataclass(frozen=True, slots=True)
class NewToken:
    """A new token: the secret text for the device, and its entry in the registry."""

    text: str
    token: Token


def create_state(settings: EnrollConfig, *, now: int) -> None:
    """Create the device registry, the audit log and the TLS authority, unless the service has them.

    Raises:
        ConfigError: the identity is invalid.
    """
    state, own = settings.state, Identity.load(settings.identity, role=Role.ENROLLER)
    if (state / "ca.key").exists():
        return
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    EnrollmentStore(state / "enroll.sqlite").close()
    AuditLog(state, own.key, own.encoded_certificate).append(now=now)
    fleet, name = own.certificate.fleet, own.certificate.id
    TlsAuthority.create(state / "ca.crt", state / "ca.key", fleet, name, now=now, devices=True)


class Enroller:
    """The enrollment service without its network. Its methods may be called from any thread.

    Args:
        settings: settings from ``enroll.toml``.

    Attributes:
        server_ca: the CA certificate that the fleet's servers are verified with, PEM.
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
        self._logged_serial = _last_logged_serial(settings.state / LOG, self.identity.certificate.serial * SERIALS)
        self._store = EnrollmentStore(register)

    def close(self) -> None:
        """Close the registry."""
        with self._lock:
            self._store.close()

    # --- Tokens -------------------------------------------------------------------------------------------------------

    def create_token(
        self,
        *,
        owner: str,
        site: str,
        lifetime: int,
        trust: tuple[bytes, bytes],
        who: str,
        now: int,
        device: str = "",
        uses: int = 1,
        spent: int | None = None,
    ) -> NewToken:
        """Create a token.

        Args:
            owner: person or organization responsible for the device.
            site: site that the device belongs to.
            lifetime: milliseconds until the token expires.
            trust: the root and the bundle that the device receives.
            who: the operator, for the audit log.
            now: unix milliseconds.
            device: id of the device; if empty, the id is derived from the device's key.
            uses: how many devices may enroll with it.
            spent: participations that the device's ledger begins with; None for all of them if the hardware is known.

        Raises:
            ConfigError: an id is not allowed.
        """
        try:
            check_id(owner, "owner")
            check_id(site, "site")
            if device:
                check_id(device)
        except LocalProtocolError as error:
            raise ConfigError(str(error)) from error
        if site == CLOUD_SITE:
            raise ConfigError(f"a device cannot belong to the site {CLOUD_SITE!r}; specify the site of its gateway")
        if device and not device.startswith(DEVICE_PREFIX):
            raise ConfigError(f"{device}: the ID of an enrolled device must start with {DEVICE_PREFIX!r}")
        if device and uses > 1:
            raise ConfigError("--id names one device, so it cannot be combined with --count")
        secret = os.urandom(TOKEN_SIZE)
        token_hash = enrollment.token_hash(secret)
        token = Token(
            hash=token_hash,
            label=_LABEL_PREFIX + token_hash[:5].hex(),
            owner=owner,
            site=site,
            device=device,
            spent_rounds=spent,
            created=now,
            expires=now + lifetime,
            trust=pin(*trust).hex(),
            uses=uses,
        )
        with self._writing():
            if device and self._store.device(id=device) is not None:
                raise ConfigError(f"{device} has already been enrolled, and IDs are never reused")
            self._store.add(token)
            self._store.put_fact(f"root {token.trust}", trust[0])
            self._store.put_fact(f"bundle {token.trust}", trust[1])
            self._record(who, "token.create", now, token=token.label, owner=owner, site=site, uses=uses)
        return NewToken(enrollment.format_token(owner, secret), token)

    def tokens(self) -> list[Token]:
        """Return all tokens, latest first."""
        with self._lock:
            return self._store.tokens()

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
        id_ = token.device or DEVICE_PREFIX + key_id(request.key).hex()[:20]
        if self._store.device(public_key=request.key) is not None or self._store.knows_tls_key(tls_key):
            raise RemoteProtocolError(
                RejectReason.CLONED_KEY,
                "this key has already been enrolled, and two devices cannot share a key; generate new keys",
            )
        if self._store.device(id=id_) is not None:
            raise RemoteProtocolError(RejectReason.CLONED_KEY, f"{id_} is already enrolled; ask for a new invitation")
        hardware = enrollment.hardware_hash(ask.owner, ask.hardware)
        # Boards from one image, without serial numbers, cannot be told apart.
        earlier = [] if token.uses > 1 and ask.hardware.startswith(IMAGE_PREFIX) else self._store.hardware(hardware)
        for each in earlier:
            if not each.revoked:
                raise RemoteProtocolError(
                    RejectReason.CLONED_KEY,
                    f"this hardware is already enrolled as {each.id}. If this is another board from the same disk "
                    "image, give it a unique name with --hardware. If the keys were lost, the operator must first run "
                    f"`fleetfed revoke {each.id}`",
                )
        # A device that lost its keys may have lost its ledger too, so its spent budget is unknown.
        spent = token.spent_rounds if token.spent_rounds is not None else (SPENT_ALL if earlier else 0)
        device = Device(
            id=id_,
            public_key=request.key,
            tls_key=tls_key,
            owner=token.owner,
            site=token.site,
            hardware=hardware,
            spent_rounds=spent,
            enrolled=now,
        )
        self._store.add(device)
        self._store.use_token(token.label)
        return self._issue(device, request, key, {"token": token.label}, now, trust=token.trust)

    def _token(self, ask: EnrollRequest, now: int) -> Token:
        token = self._store.token(enrollment.token_hash(ask.token))
        if token is None:
            raise RemoteProtocolError(RejectReason.BAD_TOKEN, "the invitation is unknown, or expired long ago")
        match token.state(now):
            case "revoked":
                raise RemoteProtocolError(RejectReason.BAD_TOKEN, f"invitation {token.label} has been revoked")
            case "used":
                raise RemoteProtocolError(
                    RejectReason.SPENT_TOKEN, f"invitation {token.label} is used up ({token.used} of {token.uses})"
                )
            case "expired":
                raise RemoteProtocolError(RejectReason.EXPIRED, f"invitation {token.label} has expired")
        if ask.owner != token.owner:
            raise RemoteProtocolError(RejectReason.WRONG_OWNER, f"token {token.label} does not belong to {ask.owner}")
        return token

    def _renew(self, request: OpenedMessage[EnrollRequest], key: ClientKey, tls_key: bytes, now: int) -> bytes:
        ask = request.body
        device = self._store.device(public_key=request.key)
        if device is None:
            raise RemoteProtocolError(RejectReason.NOT_ENROLLED, "this key has no certificate; enroll with a token")
        if device.revoked:
            raise RemoteProtocolError(RejectReason.REVOKED, f"{device.id} is revoked")
        if ask.owner != device.owner:
            raise RemoteProtocolError(RejectReason.WRONG_OWNER, f"{device.id} does not belong to {ask.owner}")
        if tls_key != device.tls_key:
            raise RemoteProtocolError(RejectReason.CLONED_KEY, f"{device.id} is enrolled with a different TLS key")
        issued = self._store.certificates(device.id)
        withdrawn = self._withdrawn()
        if self._revoked_by_authority(now).intersection(each.serial for each in issued):
            raise RemoteProtocolError(RejectReason.REVOKED, f"the authority has revoked {device.id}")
        latest = issued[-1]
        is_usable = latest.serial // SERIALS == self.identity.certificate.serial and latest.serial not in withdrawn
        if is_usable and now < latest.not_before + (latest.not_after - latest.not_before) // _RENEWABLE:
            # The device only checks in, lost the last answer, or has a wrong clock.
            return self._answer(device, latest, request)
        moved = enrollment.hardware_hash(ask.owner, ask.hardware) != device.hardware
        return self._issue(device, request, key, {"hardware": "changed since enrollment"} if moved else {}, now)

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
        # Serials of an earlier identity of this service lie below those of the current one.
        base = self.identity.certificate.serial * SERIALS
        logged = self._logged_serial if base < self._logged_serial < base + SERIALS - 1 else 0
        certificate = Certificate(
            serial=max(base, self._store.last_serial(), logged) + 1,
            role=Role.DEVICE,
            fleet=self._fleet,
            id=device.id,
            site=device.site,
            owner=device.owner,
            not_before=now,
            not_after=now + days * DAY,
            public_key=device.public_key,
        )
        assert base < certificate.serial < base + SERIALS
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
        self._store.add_answer(request.digest, answer, issued.serial)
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
                fleet=self._fleet,
                id=device.id,
                site=device.site,
                owner=device.owner,
                authority=self.identity.authority_key,
                certificate=issued.encoded,
                tls_certificate=ssl.DER_cert_to_PEM_cert(issued.tls).encode(),
                tls_authorities=self.server_ca,
                spent=device.spent_rounds,
                root=self._store.fact(f"root {trust}") or b"",
                bundle=self._store.fact(f"bundle {trust}") or b"",
                # A device reaches the hub's own broker by the name that it knows the hub by.
                broker_host="" if broker is None or (broker.id and served_by == CLOUD_SITE) else broker.host,
                broker_port=broker.port if broker else 0,
            ),
            self.identity.key,
        )

    # --- Revocation ---------------------------------------------------------------------------------------------------

    def revoke(self, names: Sequence[str], *, who: str, now: int) -> bytes | None:
        """Revoke devices and tokens, unless they are revoked already. Return the signed list; None if it is empty.

        Args:
            names: ids or serial numbers, each for all certificates of a device, or labels of tokens.
            who: the operator, for the audit log.
            now: unix milliseconds.

        Raises:
            ConfigError: a name is unknown, or the list is full. Nothing has changed.
        """
        with self._writing():
            labels = [name for name in names if self._store.revoke_token(name, now)]
            named = self._named([name for name in names if name not in labels])
            devices = [each for each in named if not each.revoked]
            message = self._sign_list(devices, now)
            for each in devices:
                self._store.revoke_device(each.id, now)
                self._record(who, "device.revoke", now, id=each.id, owner=each.owner, site=each.site)
            for label in labels:
                self._record(who, "token.revoke", now, token=label)
        return message

    def move(self, names: Sequence[str], site: str, *, who: str, now: int) -> bytes | None:
        """Assign devices to a site, and revoke their certificates for the old one. Otherwise as `revoke`.

        A device that learns of the revocation asks for a renewal, which names the new site.
        """
        with self._writing():
            named, excluded = self._named(names), self._revoked_by_authority(now)
            for each in named:
                if each.revoked or excluded.intersection(old.serial for old in self._store.certificates(each.id)):
                    raise ConfigError(f"{each.id} is revoked, so it cannot move. Invite it again")
            devices = [each for each in named if each.site != site]
            message = self._sign_list(devices, now)
            for each in devices:
                self._store.move_device(each.id, site)
                self._record(who, "device.move", now, id=each.id, previous=each.site, site=site)
        return message

    def _named(self, names: Sequence[str]) -> list[Device]:
        found = {}
        for name in names:
            # A longer number is not a serial, and would overflow SQLite's integers.
            id_ = self._store.device_of(int(name)) if name.isdecimal() and len(name) < 19 else name
            device = self._store.device(id=id_) if id_ is not None else None
            if device is None:
                raise ConfigError(
                    f"{name} is not enrolled at the hub; see `fleetfed members`. Other members need the key directory"
                )
            found[device.id] = device
        return list(found.values())

    def _withdrawn(self) -> set[int]:
        """Return the serial numbers that this service has revoked, including those of moved devices."""
        return set(map(int, (self._store.fact("withdrawn") or b"").split()))

    def _revoked_by_authority(self, now: int) -> set[int]:
        """Return the entries of the authority's list, except those that it copied from this service's."""
        listed = self.imported_revocations(now=now)
        return set() if listed is None else set(listed.serials) - self._withdrawn()

    def imported_revocations(self, *, now: int) -> Revocations | None:
        """Return the authority's revocation list; None if it has signed none.

        Raises:
            ConfigError: the list is not signed by the authority.
        """
        path = self.settings.authority / REVOCATIONS
        if not path.exists():
            return None
        verifier = self.identity.verifier()
        try:
            verifier.restore(path.read_bytes(), now=now)
        except RemoteProtocolError as error:
            raise ConfigError(f"{path}: {error}; run `fleetfed keys publish`") from error
        return verifier.revocations

    def revocations(self) -> bytes | None:
        """Return the revocation list that was signed last."""
        with self._lock:
            return self._store.fact("revocations")

    def _sign_list(self, devices: Sequence[Device], now: int) -> bytes | None:
        """Add the valid certificates of these devices, and the authority's entries, to the signed list."""
        issued = (each for device in devices for each in self._store.certificates(device.id))
        new = self._withdrawn().union(each.serial for each in issued if each.not_after > now)
        self._store.put_fact("withdrawn", " ".join(map(str, sorted(new))).encode())
        own = self._store.fact("revocations")
        last = None if own is None else _list_in(own)
        known = [each for each in (self.imported_revocations(now=now), last) if each is not None]
        serials = tuple(sorted({*new, *(serial for each in known for serial in each.serials)}))
        latest = max((each.version for each in known), default=0)
        if not serials or (last is not None and last.version == latest and last.serials == serials):
            return own
        if len(serials) > MAX_REVOKED:
            raise ConfigError(
                f"{len(serials)} serial numbers are revoked, but a revocation list holds at most {MAX_REVOKED}"
            )
        signer = self.identity.signer(sequence=lambda: self._count("sequence"), randomness=os.urandom)
        needed = tuple(sorted({serial for each in known for serial in each.for_devices}.intersection(serials)))
        body = Revocations(version=latest + 1, serials=serials, for_devices=needed)
        message = signer.sign(MessageKind.REVOCATIONS, body, now=now, extension=extension_of(body)).encode()
        self._store.put_fact("revocations", message)
        return message

    def _count(self, name: str, least: int = 1) -> int:
        stored = self._store.fact(name) or b""
        number = max(least, int(stored) + 1 if stored.isdigit() else 1)
        self._store.put_fact(name, str(number).encode())
        return number

    def crl(self, *, now: int) -> bytes:
        """Return the TLS revocation list of enrolled devices, PEM."""
        with self._lock:
            void = {each.id: each.revoked for each in self._store.devices() if each.revoked}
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
            return [(device, latest[device.id]) for device in self._store.devices()]

    def tidy(self, *, now: int) -> None:
        """Delete answers, tokens and certificates that no device can need any more."""
        with self._writing():
            self._store.forget_answers(now - _ANSWERS_KEPT)
            self._store.forget_tokens(now - _ANSWERS_KEPT)
            if outdated := self._store.outdated_serials():
                # The authority excludes a device by any of its serial numbers.
                self._store.forget_certificates(outdated - self._revoked_by_authority(now))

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


def _last_logged_serial(log: Path, base: int) -> int:
    """Return the last serial number in the audit log, because a restored registry does not know the latest ones.

    If `keep_audit` has deleted all enrollments, each deleted entry counts as one serial number above ``base``.
    """
    text = log.read_bytes() if log.exists() else b""
    found = re.match(rb"\d+", text.rpartition(b'"serial":')[2])
    return int(found[0]) if found else base + Trimmed.decode(text).entries


def _list_in(message: bytes) -> Revocations:
    """Decode a revocation list that this service signed.

    Raises:
        StorageError: it is corrupt.
    """
    try:
        return decode_message(Revocations, message)[0]
    except RemoteProtocolError as error:
        raise register_error(error, Path("state/enroll.sqlite")) from error
