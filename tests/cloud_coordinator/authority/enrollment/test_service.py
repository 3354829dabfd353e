"""The service over real HTTPS: devices, unknown clients, and malformed requests."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness, port_of, sealed, serving
from fleetfed_testing.networks import PROXY_PASSWORD, PROXY_USER, proxy
from fleetfed_testing.newer_data import signed_with_limit, with_limit

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.enrollment.decisions import REVOCATIONS_FILE
from fleetfed.cloud_coordinator.authority.keys.admissions import MOVES_FILE
from fleetfed.device.cli import main
from fleetfed.device.enrollment.enroll import send
from fleetfed.device.enrollment.renewal import CertificateRenewed, Renewal
from fleetfed.shared.errors import RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.node.hub_client import NotReachedError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.enrollment import MAX_REQUEST_BYTES, Purpose


async def raw(enrollment: EnrollmentHarness, port: int, data: bytes) -> bytes:
    context = ssl.create_default_context(cafile=enrollment.ca)
    reader, writer = await asyncio.open_connection("localhost", port, ssl=context)
    try:
        writer.write(data)
        await writer.drain()
        return await reader.read()
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def get(enrollment: EnrollmentHarness, port: int, path: str) -> tuple[int, bytes]:
    answer = await raw(enrollment, port, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]), body


@pytest.mark.long
async def test_a_device_enrolls_and_renews_with_its_command_line(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = enrollment.path / "device" / "identity"
    async with serving(enrollment) as (_, url):
        assert await asyncio.to_thread(run, ["join", enrollment.invitation(url), f"--dir={enrollment.path}"]) == 0
        identity = Identity.load(directory)
        assert await asyncio.to_thread(main, ["renew", "--identity", str(directory)]) == 0
        assert "due in" in capsys.readouterr().out
        later = NOW + 19 * 86_400_000
        monkeypatch.setattr("fleetfed.device.enrollment.commands.unix_ms", lambda: later)
        monkeypatch.setattr(enrollment.enroller, "answer", _at(enrollment, later))
        assert await asyncio.to_thread(main, ["renew", "--identity", str(directory)]) == 0
        assert Identity.load(directory).certificate.not_after > identity.certificate.not_after


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["http", "socks5"])
async def test_a_device_enrolls_and_renews_through_a_proxy(
    enrollment: EnrollmentHarness, scheme: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, secret = enrollment.path / "device" / "identity", enrollment.path / "secret"
    async with serving(enrollment) as (_, url), proxy(scheme, enrollment.path) as (port, _):
        address = f"{scheme}://{PROXY_USER}@127.0.0.1:{port}"
        command = ["join", enrollment.invitation(url), f"--dir={enrollment.path}", "--timeout=0"]
        command += [f"--set=device.broker.proxy={address}", f"--set=device.broker.proxy_password_file={secret}"]
        for password in ("wrong", PROXY_PASSWORD):
            secret.write_text(password)
            assert (await asyncio.to_thread(run, command) == 0) == (password == PROXY_PASSWORD)
        assert main(["renew", f"--identity={directory}", "--force", f"--proxy={address.replace('@', ':x@')}"]) == 2
        assert "Use --proxy-password-file" in capsys.readouterr().err

        later, renewed = NOW + 19 * 86_400_000, list[CertificateRenewed]()
        monkeypatch.setattr(enrollment.enroller, "answer", _at(enrollment, later))
        broker = Endpoint(host="broker", proxy=address, proxy_password_file=secret)
        renewal = Renewal(directory, clock=lambda: later, on_renewed=renewed.append, via=broker)
        for password, count in (("wrong", 0), (PROXY_PASSWORD, 1)):
            secret.write_text(password)
            await asyncio.to_thread(renewal.step)
            assert len(renewed) == count


def _at(enrollment: EnrollmentHarness, now: int) -> Any:
    answer = enrollment.enroller.answer
    return lambda data, *, purpose=None, **_: answer(data, now=now, purpose=purpose)


async def test_resent_request_returns_the_same_response(enrollment: EnrollmentHarness) -> None:
    async with serving(enrollment) as (_, url):
        request = enrollment.request("d1", enrollment.token(), url=url)
        first = await asyncio.to_thread(send, url, Purpose.ENROLL, request, ca=enrollment.ca)
        again = await asyncio.to_thread(send, url, Purpose.ENROLL, request, ca=enrollment.ca)
    assert first == again
    assert len(enrollment.logged()) == 1


async def test_request_is_not_sent_to_an_unverified_server(enrollment: EnrollmentHarness, tmp_path: Path) -> None:
    other = EnrollmentHarness(tmp_path / "other")
    try:
        async with serving(enrollment) as (_, url):
            with pytest.raises(NotReachedError, match="could not be verified with"):
                await asyncio.to_thread(send, url, Purpose.ENROLL, b"secret", ca=other.ca)
            named = url.replace("localhost", "127.0.0.2")
            with pytest.raises(NotReachedError):
                await asyncio.to_thread(send, named, Purpose.ENROLL, b"secret", ca=enrollment.ca)
    finally:
        other.enroller.close()


async def test_enrollment_request_at_renewal_endpoint_is_rejected(enrollment: EnrollmentHarness) -> None:
    async with serving(enrollment) as (_, url):
        request = enrollment.request("d1", enrollment.token())
        with pytest.raises(RemoteProtocolError) as caught:
            await asyncio.to_thread(send, url, Purpose.RENEW, request, ca=enrollment.ca)
    assert caught.value.reason is RejectReason.MALFORMED
    assert not enrollment.logged()


POST = b"POST /v1/enroll HTTP/1.1\r\nHost: localhost\r\n"


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("data", "status"),
    [
        (POST + b"Content-Length: %d\r\n\r\n%s" % (MAX_REQUEST_BYTES + 1, bytes(MAX_REQUEST_BYTES + 1)), 413),
        (POST + b"Content-Length: 99999999999999999999\r\n\r\n", 400),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 411),
        (POST + b"Content-Length: -1\r\n\r\n", 400),
        (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nx", 400),
        (POST + b"\r\n", 411),
        (POST + b"Content-Length: 3\r\n\r\nabc", 400),
        (POST + b"Content-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc", 400),
        (b"DELETE /v1/enroll HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        (b"GET /v1/log HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        (b"GET / HTTP/1.1\r\nx: " + b"y" * 10_000 + b"\r\n\r\n", 400),
        (b"\x16\x03\r\n\r\n", 400),
    ],
    ids=lambda value: repr(value)[-50:],
)
async def test_invalid_http_request_gets_error_status_and_changes_nothing(
    enrollment: EnrollmentHarness, data: bytes, status: int, caplog: pytest.LogCaptureFixture
) -> None:
    before = enrollment.snapshot()
    async with serving(enrollment) as (service, _):
        assert int((await raw(enrollment, port_of(service), data)).split()[1]) == status
    assert enrollment.snapshot() == before
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.long
@pytest.mark.parametrize("data", [b"", b"POST /v1/en", POST + b"Content-Length: 10\r\n\r\nabc"])
async def test_incomplete_request_is_closed_after_timeout(enrollment: EnrollmentHarness, data: bytes) -> None:
    async with serving(enrollment, seconds=1.0) as (service, _):
        with contextlib.suppress(ConnectionError):
            assert await raw(enrollment, port_of(service), data) == b""


@pytest.mark.long
async def test_requests_are_rate_limited_per_address(enrollment: EnrollmentHarness) -> None:
    async with serving(enrollment, per_minute=2) as (service, url):
        port = port_of(service)
        assert [(await get(enrollment, port, "/v1/unknown"))[0] for _ in range(3)] == [404, 404, 429]
        with pytest.raises(NotReachedError, match="wait"):
            await asyncio.to_thread(send, url, Purpose.ENROLL, b"x", ca=enrollment.ca)
        assert (await get(enrollment, port, "/v1/health"))[0] == 200
    assert enrollment.enroller.rejected[RejectReason.OVERLOADED] == 2


@pytest.mark.long
async def test_full_disk_returns_503_and_service_recovers(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> bytes:
        raise StorageError("disk full")

    async with serving(enrollment) as (_, url):
        with monkeypatch.context() as patch:
            patch.setattr(enrollment.enroller, "answer", full)
            with pytest.raises(NotReachedError, match="503"):
                await asyncio.to_thread(send, url, Purpose.ENROLL, b"x", ca=enrollment.ca)
        request = sealed(SigningKey.generate(), enrollment.token())
        assert await asyncio.to_thread(send, url, Purpose.ENROLL, request, ca=enrollment.ca)


@pytest.mark.long_cases
@pytest.mark.parametrize("name", [REVOCATIONS_FILE, MOVES_FILE])
async def test_hub_that_is_rolled_back_keeps_running_but_certifies_nobody_while_a_field_is_unknown(
    enrollment: EnrollmentHarness, name: str
) -> None:
    enrollment.move(enrollment.enroll("d-1").certificate.id, "south")
    path, token = enrollment.settings.authority / name, enrollment.token()
    intact = path.read_bytes()
    write_atomic(
        path, with_limit(intact) if name == MOVES_FILE else signed_with_limit(intact, enrollment.keyring._signer())
    )
    request = enrollment.request("d-2", token)
    head = f"POST /v1/enroll HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(request)}\r\n\r\n".encode()
    async with serving(enrollment) as (service, _):
        assert "too old to understand" in service.not_ready_reason()
        assert (await raw(enrollment, port_of(service), head + request)).startswith(b"HTTP/1.1 503")
        write_atomic(path, intact)
        assert not service.not_ready_reason()
        assert (await raw(enrollment, port_of(service), head + request)).startswith(b"HTTP/1.1 200")
