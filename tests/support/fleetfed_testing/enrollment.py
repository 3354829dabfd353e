"""The real enrollment service of a small fleet, by default without HTTPS; the test plays its devices."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from fleetfed.cloud_coordinator.authority.enrollment.authority import import_files, public_files
from fleetfed.cloud_coordinator.authority.enrollment.config import EnrollConfig, EnrollmentLimits, load
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller, create_state
from fleetfed.cloud_coordinator.authority.enrollment.service import EnrollService
from fleetfed.cloud_coordinator.authority.enrollment.store import Token
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust, update_trust
from fleetfed.device.enrollment import csr, enroll
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.shared.audit.log import LOG_FILE_NAME, AuditEntry, read_log
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import admission
from fleetfed.shared.trust.enrollment import REQUEST_SEAL
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.invitation import Invitation, pin, trust_pin
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.enrollment import EnrollRequest, Purpose
from fleetfed_testing.waiting import eventually

NOW = unix_ms()


def import_authority(keyring: Keyring, directory: Path) -> None:
    """Give the service in a directory the authority's files, without a connection."""
    for name, data in public_files(keyring).items():
        write_atomic(directory / "authority" / name, data)


def create_service(keyring: Keyring, name: str, directory: Path) -> None:
    """Write the directory of an enrollment service, for a fleet that was not made by `fleetfed init`."""
    shutil.copytree(keyring.identity_directory(name), directory / "identity")
    (directory / "enroll.toml").write_text('identity = "identity"\nstate = "state"\nauthority = "authority"\n')
    import_authority(keyring, directory)
    create_state(load(directory), now=unix_ms())


@dataclasses.dataclass(frozen=True)
class NewToken:
    """An invitation's secret as a device gets it, and its entry in the registry."""

    text: str
    token: Token


class EnrollmentHarness:
    """A key directory, its enrollment service, and the requests of devices. Certificates last 30 days."""

    def __init__(self, directory: Path) -> None:
        self.path = directory
        self.keyring = Keyring.create(directory / "keys", "demo", now=NOW)
        self.keyring.issue(
            [
                NewMember(id="coordinator", role=MemberRole.COORDINATOR),
                NewMember(id="enroller", role=MemberRole.ENROLLER, hosts=("localhost", "127.0.0.1")),
            ],
            now=NOW,
        )
        self.keyring.issue([NewMember(id="g-north", role=MemberRole.GATEWAY, site="north")], now=NOW)
        make_trust(self.keyring, now=NOW)
        self.directory = directory / "enroll"
        create_service(self.keyring, "enroller", self.directory)
        self.settings: EnrollConfig = dataclasses.replace(load(self.directory), host="127.0.0.1", port=0, days=30)
        self.enroller = Enroller(self.settings)

    @property
    def ca(self) -> Path:
        """The CA certificate that devices check the service's certificate against."""
        return self.directory / "identity" / "tls" / "ca.pem"

    def reopen(self) -> None:
        """Close the service, and start it again on the same disk."""
        self.enroller.close()
        self.enroller = Enroller(self.settings)

    def new_token(
        self, *, owner: str = "ward-3", site: str = "north", device: str = "", now: int = NOW, **settings: Any
    ) -> NewToken:
        """Let the authority invite devices, and give the service its grant."""
        secret, grant = admissions.invite(self.keyring, site=site, owner=owner, device=device, now=now)
        own, settings = self.enroller.identity, {"lifetime": DAY_MS, **settings}
        token = self.enroller.add_token(grant, trust=(own.root, own.bundle, own.revocations), now=now, **settings)
        return NewToken(base64.urlsafe_b64encode(secret).decode(), token)

    def token(self, **settings: Any) -> str:
        """Return the text of a `new_token`."""
        return self.new_token(**settings).text

    def invitation(self, url: str = "") -> str:
        """Return an invitation for the service at ``url``, or for enrolling through files."""
        own = self.enroller.identity
        ca, root = pin(self.enroller.server_ca), trust_pin(own.authority_key, own.root, own.bundle, own.revocations)
        return Invitation(fleet="demo", ca=ca, expires=NOW + DAY_MS, hub=url, token=self.token(), root=root).to_text()

    def lock_out(self, names: list[str], *, now: int = NOW) -> None:
        """Lock devices out, or cancel invitations, as the operator alice."""
        self.enroller.lock_out(names, operator_id="alice", now=now)

    def revoke(self, names: list[str], *, now: int = NOW) -> bytes:
        """Revoke devices as the authority, update the service, and return the signed list."""
        devices = [each.admitted for each in self.enroller.find(names)]
        by_device = admissions.serials_of(self.keyring, [device.id for device in devices], devices)
        serials = [str(serial) for numbers in by_device.values() for serial in numbers]
        self.keyring.revoke(serials, now=now, devices=names)
        self.import_authority()
        return self.keyring.revocations() or b""

    def move(self, name: str, site: str) -> None:
        """Move a device as the authority, adding the site if it is new, and update the service."""
        if all(each.site != site for each in self.keyring.members):
            self.keyring.issue([NewMember(id=f"g-{site}", role=MemberRole.GATEWAY, site=site)], now=NOW)
        admissions.move(self.keyring, [each.admitted for each in self.enroller.find([name])], site, now=NOW)
        self.import_authority()

    def replace_hub(self) -> None:
        """Revoke the service, and start a successor that has nothing from it."""
        successor = NewMember(id="enroller-2", role=MemberRole.ENROLLER, hosts=("localhost",))
        issued = self.keyring.issue([successor], now=NOW)
        self.keyring.revoke(["enroller"], now=NOW)
        update_trust(self.keyring, issued, now=NOW)
        self.enroller.close()
        shutil.rmtree(self.directory)
        create_service(self.keyring, successor.id, self.directory)
        self.enroller = Enroller(self.settings)

    def import_authority(self) -> None:
        """Update the service's copy of the authority's files."""
        import_files(self.enroller, public_files(self.keyring))

    def request(self, name: str, token: str, *, hardware: str = "", now: int = NOW, url: str = "") -> bytes:
        """Return the first request of a device; its keys are in the directory ``name``."""
        config = EnrollmentConfig(url=url, hardware=hardware or f"SN-{name}")
        return enroll.first_request(self.path / name, token, config=config, now=now)

    def enroll(
        self, name: str, *, now: int = NOW, token: str | None = None, url: str = "", **settings: Any
    ) -> Identity:
        """Enroll a device; return its identity."""
        text = self.token(now=now, **settings) if token is None else token
        answer = self.enroller.answer(self.request(name, text, now=now, url=url), now=now)
        return enroll.accept_answer(self.path / name, answer)

    def renew(self, name: str, *, now: int) -> Identity:
        """Renew a device's certificates; return its new identity."""
        return enroll.renew(self.path / name, now=now, ask=lambda _, request: self.enroller.answer(request, now=now))

    def rejection(self, request: bytes, *, now: int = NOW) -> RejectReason:
        """Return why a request is rejected; check that it changes nothing."""
        before = self.snapshot()
        with pytest.raises(RemoteProtocolError) as caught:
            self.enroller.answer(request, now=now)
        assert self.snapshot() == before
        assert self.enroller.rejected[caught.value.reason] >= 1
        return caught.value.reason

    def snapshot(self) -> object:
        """Return all state that a rejected request must not change."""
        return self.enroller.tokens(), self.enroller.devices(), self.logged()

    def logged(self, *, tokens: bool = False) -> list[AuditEntry]:
        """Return the verified entries of the audit log, by default without those about tokens."""
        report = read_log(self.settings.state / LOG_FILE_NAME, key=self.enroller.identity.key.public)
        assert report.problem == ""
        return [entry for entry in report.entries[1:] if tokens or not entry.what.startswith("token.")]

    def verifier(self) -> Verifier:
        """Return a verifier that trusts the fleet's authority and the service, and has the current revocations."""
        verifier = Verifier("demo", self.keyring.authority_key)
        verifier.trust(self.keyring.authorities())
        if signed := self.keyring.revocations():
            verifier.restore(signed, now=NOW)
        return verifier


@pytest.fixture
def enrollment(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[EnrollmentHarness]:
    """An enrollment service without devices; ``capsys`` holds nothing of its setup."""
    made = EnrollmentHarness(tmp_path)
    capsys.readouterr()
    yield made
    made.enroller.close()


def invitation_key(token: str) -> SigningKey:
    """Return the private key of the invitation with this token."""
    return admission.invitation_key(base64.urlsafe_b64decode(token))


def sealed(key: SigningKey, token: str, *, purpose: Purpose = Purpose.ENROLL, **changes: object) -> bytes:
    """Return a signed request with these fields, which may be wrong. An empty token is that of no invitation."""
    values = {
        "purpose": purpose,
        "hardware": "SN-1",
        "tls_request": csr.request(os.urandom(32), "d"),
        "invitation": invitation_key(token).public,
        "endorsement": admission.endorse(invitation_key(token), key.public),
        "nonce": os.urandom(16),
        "issued_at": NOW,
        **changes,
    }
    return REQUEST_SEAL.close(EnrollRequest(**values), key)  # type: ignore[arg-type]


@contextlib.asynccontextmanager
async def serving(enrollment: EnrollmentHarness, **limits: object) -> AsyncIterator[tuple[EnrollService, str]]:
    """Serve HTTPS with these limits; yield the service and its URL."""
    settings = dataclasses.replace(enrollment.settings, limits=EnrollmentLimits(**{"per_minute": 1000, **limits}))  # type: ignore[arg-type]
    service = EnrollService(enrollment.enroller, settings)
    running = asyncio.create_task(service.run())
    await eventually(lambda: service.listener or running.done())
    try:
        yield service, f"https://localhost:{port_of(service)}"
    finally:
        service.stop()
        await running


def port_of(service: EnrollService) -> int:
    """Return the port that a running service listens on."""
    assert service.listener is not None
    return service.listener.port
