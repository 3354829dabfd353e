"""The enrollment service's runtime: an HTTPS API in front of an `Enroller`, and daily maintenance.

::

    POST /v1/enroll    a sealed request with a token       200 a sealed answer
    POST /v1/renew     a sealed request by an enrolled key 200 a sealed answer
    POST /v1/command   a sealed `HubCommand`               200 a `HubReply`
    GET  /v1/ca                                           200 the CA certificate that invitations pin
    GET  /v1/version                                      200 a string that changes with the brokers' files
    GET  /v1/health                                       200 {"ok": true}

Errors are ``{"error": label, "detail": what to do}``, with a label of `RejectReason`.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web
from aiohttp.http import HttpProcessingError
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from fleetfed.cloud_coordinator.authority.enrollment.broker_files import read_tls_files, write_broker_files
from fleetfed.cloud_coordinator.authority.enrollment.commands import execute
from fleetfed.cloud_coordinator.authority.enrollment.config import EnrollConfig
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.authority.enrollment.listener import Listener, client_network
from fleetfed.shared.audit.log import watch_log
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, FleetFedError, RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.node.hub_client import INVALID_ARGUMENT_ERROR
from fleetfed.shared.node.rate_limit import RateLimiter
from fleetfed.shared.node.service import Service
from fleetfed.shared.trust.enrollment import COMMAND_SEAL
from fleetfed.shared.trust.identity import TLS_DIRECTORY
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.enrollment import MAX_REQUEST_BYTES, Purpose
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.hub import MAX_COMMAND_BYTES, ImportAuthority, LockOut, Unlock
from fleetfed.shared.wire.readiness import NotReady

_log = logging.getLogger(__name__)

_MAINTENANCE_INTERVAL_SECONDS: Final = 86_400.0
_BINARY_CONTENT_TYPE: Final = "application/octet-stream"
_PURPOSE_BY_PATH: Final = {"/v1/enroll": Purpose.ENROLL, "/v1/renew": Purpose.RENEW}
_HTTP_STATUS_BY_REASON: Final = {
    RejectReason.MALFORMED: HTTPStatus.BAD_REQUEST,
    RejectReason.TRUNCATED: HTTPStatus.BAD_REQUEST,
    RejectReason.TOO_LARGE: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    RejectReason.OVERLOADED: HTTPStatus.TOO_MANY_REQUESTS,
    RejectReason.CLONED_KEY: HTTPStatus.CONFLICT,
}


class EnrollService(Service):
    """The enrollment service on one port.

    Args:
        enroller: decides on the requests.
        settings: settings from ``enroll.toml``.
        clock: returns unix milliseconds.
        monotonic: returns seconds, for the rate limit.

    Raises:
        ConfigError: a TLS file is missing or invalid.
    """

    def __init__(
        self,
        enroller: Enroller,
        settings: EnrollConfig,
        *,
        clock: Callable[[], int] = unix_ms,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__("enroller", enroller.identity.certificate, settings.state, settings.monitoring)
        self.enroller = enroller
        enroller.replay_decisions()
        self._settings = settings
        self._clock = clock
        self._monotonic = monotonic
        # Allow a burst of one minute's requests. Subtract 1, because `RateLimiter` lets ``burst + 1`` through.
        per_minute = settings.limits.per_minute
        self._limit = RateLimiter(rate=per_minute / 60, burst=per_minute - 1)
        self._files_due = asyncio.Event()
        self._files_version = secrets.token_hex(8)
        self._command_lock = asyncio.Lock()
        self._context = server_context(settings)
        server_certificate = x509.load_pem_x509_certificate(
            (settings.identity / TLS_DIRECTORY / "cert.pem").read_bytes()
        )
        self._addressee = digest(server_certificate.public_bytes(Encoding.DER))
        self._server: web.Server | None = None
        self.listener: Listener | None = None

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        response = await self._answer(request)
        # Disable keep-alive, because an idle connection would count against its network's connection limit.
        response.force_close()
        return response

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        if request.path == "/v1/health":
            return web.json_response({"ok": True})
        if request.path == "/v1/ca":
            return web.Response(body=self.enroller.server_ca, content_type=_BINARY_CONTENT_TYPE)
        if request.path == "/v1/version":
            return web.Response(text=self._files_version)
        # A TLS client certificate only lifts the limits on anonymous clients. A command is authorized by its signature.
        is_member = bool(request.get_extra_info("peercert"))
        if not is_member and not self._limit.allows(client_network(request.remote or ""), now=self._monotonic()):
            self.enroller.rejected[RejectReason.OVERLOADED] += 1
            return _rejection(RemoteProtocolError(RejectReason.OVERLOADED, "too many requests; wait a minute"))
        if request.method == "POST" and request.path in (*_PURPOSE_BY_PATH, "/v1/command"):
            return await self._post(request, MAX_COMMAND_BYTES if is_member else MAX_REQUEST_BYTES)
        return _error(HTTPStatus.NOT_FOUND, "unknown", "this path does not exist")

    async def _post(self, request: web.BaseRequest, limit: int) -> web.Response:
        if request.content_length is None:
            return _error(HTTPStatus.LENGTH_REQUIRED, str(RejectReason.MALFORMED), "Content-Length is required")
        if request.content_length > limit:
            return _rejection(RemoteProtocolError(RejectReason.TOO_LARGE, f"the request exceeds {limit} bytes"))
        body = await request.content.read()
        purpose = _PURPOSE_BY_PATH.get(request.path)
        action = purpose or "run a command"
        try:
            answer = await (self._certify(body, purpose) if purpose else self._command(body))
        except RemoteProtocolError as error:
            _log.warning("%s: rejected a request to %s: %s", request.remote, action, error)
            return _rejection(error)
        except (StorageError, ConfigError, OSError) as error:
            if not purpose and isinstance(error, ConfigError):
                return _error(HTTPStatus.BAD_REQUEST, INVALID_ARGUMENT_ERROR, str(error))
            _log.error(
                "%s: cannot %s because the registry or an imported file failed: %s", request.remote, action, error
            )
            return _error(HTTPStatus.SERVICE_UNAVAILABLE, "storage", "try again later")
        return web.Response(body=answer, content_type=_BINARY_CONTENT_TYPE)

    async def _certify(self, body: bytes, purpose: Purpose) -> bytes:
        issued = self.enroller.issued
        # The disk may be slow, and other requests must not wait for it.
        answer = await asyncio.to_thread(self.enroller.answer, body, now=self._clock(), purpose=purpose)
        if purpose is Purpose.ENROLL:
            _log.info("enrolled a device")
        # A renewal can also add a device to the access list, if this service replaces one whose registry was lost.
        if self.enroller.issued != issued and self._settings.broker is not None and self._settings.broker.listed:
            self._files_due.set()
        return answer

    async def _command(self, body: bytes) -> bytes:
        try:
            command = await asyncio.to_thread(COMMAND_SEAL.open, body)
            if command.body.addressee != self._addressee:
                raise RemoteProtocolError(
                    RejectReason.REPLAYED, "the command is for another hub. A proxy must pass TLS through unchanged"
                )
            async with self._command_lock:
                reply = await asyncio.to_thread(execute, self.enroller, command, now=self._clock())
        except RemoteProtocolError as error:
            self.enroller.rejected[error.reason] += 1
            raise
        if isinstance(command.body.operation, ImportAuthority | LockOut | Unlock):
            self._files_due.set()
            self._files_version = secrets.token_hex(8)
        return await asyncio.to_thread(codec.encode, reply)

    # --- Running ------------------------------------------------------------------------------------------------------

    async def start(self) -> list[Coroutine[Any, Any, None]]:
        """Bring the broker's files up to date, open the listener and print its address.

        Raises:
            ConfigError: the address cannot be bound, or the broker's files cannot be written.
        """
        if problem := self.not_ready_reason():
            _log.error("%s", problem)
        else:
            self._write_files()
        host = self._settings.host or "*"
        try:
            self.listener = Listener(self._settings.host, self._settings.port, self._context, self._settings.limits)
        except OSError as error:
            raise ConfigError(f"cannot listen on {host}:{self._settings.port}: {error.strerror or error}") from error
        address = f"listening on {host}:{self.listener.port}"
        print(address, flush=True)
        self.systemd.ready(address)
        self._server = web.Server(self._handle, logger=_log, access_log=None, auto_decompress=False)
        return [self.listener.serve(self._server), self._maintenance_loop(), watch_log(self._check_audit_log)]

    async def say_goodbye(self) -> None:
        """Do nothing: a device that finds no service asks again."""

    async def close(self) -> None:
        """Close the listener and its connections."""
        if self.listener is not None and self._server is not None:
            await self.listener.close()
            await self._server.shutdown(self._settings.limits.seconds)

    def not_ready(self) -> NotReady:
        """Return why the authority's decisions or TLS revocations cannot be read; empty if they can."""
        try:
            self.enroller.decisions.read()
        except (ConfigError, StorageError, OSError) as error:
            return NotReady(f"the hub rejects all requests: {error}")
        try:
            read_tls_files(self._settings.authority)
        except ConfigError as error:
            return NotReady(f"the hub cannot update the brokers' access lists and revocations: {error}")
        return NotReady()

    def status(self) -> dict[str, object]:
        """Return this service's part of ``status.json``."""
        return {"enrollments": self.enroller.issued, "rejected": self._rejection_counts()}

    def collect(self) -> Samples:
        """Return the metrics."""
        samples = Samples(MetricSource.ENROLLER)
        common_metrics.add_identity(samples, self.certificate, ready=self.not_ready_reason())
        common_metrics.add_failures(samples, common_metrics.add_rejections(samples, self._rejection_counts()))
        common_metrics.add_files(samples, self._settings.state, self._settings.identity)
        samples.set("fleetfed_enrollments_total", self.enroller.issued)
        return samples

    def _rejection_counts(self) -> dict[str, int]:
        dropped = Counter({RejectReason.OVERLOADED: self.listener.dropped if self.listener else 0})
        return {str(reason): count for reason, count in (Counter(self.enroller.rejected) + dropped).items()}

    async def _maintenance_loop(self) -> None:
        """Write an existing broker's files and delete old records: daily, and after each change."""
        due = time.monotonic() + _MAINTENANCE_INTERVAL_SECONDS
        while True:
            try:
                async with asyncio.timeout(max(0.0, due - time.monotonic())):
                    await self._files_due.wait()
            except TimeoutError:
                due = time.monotonic() + _MAINTENANCE_INTERVAL_SECONDS
            self._files_due.clear()
            try:
                await asyncio.to_thread(self._write_files)
                await asyncio.to_thread(self.enroller.prune, now=self._clock())
            except FleetFedError as error:
                _log.error("cannot update the broker's files; keeping the old ones: %s", error)

    async def _check_audit_log(self) -> None:
        await asyncio.to_thread(self.enroller.check_audit_log, now=self._clock())

    def _write_files(self) -> None:
        if self._settings.broker is not None:
            write_broker_files(self.enroller, self._settings.broker, now=self._clock())


def server_context(settings: EnrollConfig) -> ssl.SSLContext:
    """Return a TLS context with the identity's certificate; client certificates are optional for new devices.

    Raises:
        ConfigError: a file is missing or invalid.
    """
    tls = settings.identity / TLS_DIRECTORY
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_OPTIONAL
    try:
        context.load_verify_locations(tls / "ca.pem")
        context.load_cert_chain(tls / "cert.pem", tls / "key.pem", password=lambda: b"")
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"{tls}: {error}; replace the identity with `fleetfed invite hub`") from error
    return context


def _is_server_fault(record: logging.LogRecord) -> bool:
    """Keep the tracebacks of malformed and broken requests out of the log, which anyone could fill."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError | ConnectionError))


_log.addFilter(_is_server_fault)


def _rejection(error: RemoteProtocolError) -> web.Response:
    return _error(_HTTP_STATUS_BY_REASON.get(error.reason, HTTPStatus.FORBIDDEN), str(error.reason), error.detail)


def _error(status: HTTPStatus, label: str, detail: str) -> web.Response:
    return web.json_response({"error": label, "detail": detail}, status=status)
