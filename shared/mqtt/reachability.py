"""Find the step at which a connection to the broker fails: proxy, TCP, TLS or WebSocket."""

from __future__ import annotations

import base64
import contextlib
import os
import re
import socket
import ssl
from typing import Final

from fleetfed.shared.clock import format_time, unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt import network
from fleetfed.shared.mqtt.config import ConnectionConfig

_REPLACE: Final = "a new invitation, which a device uses with `fleetfed join --replace`"
MAYBE_REVOKED: Final = f"The certificate may have been revoked. In that case, ask the operator for {_REPLACE}"


def try_each_step(config: ConnectionConfig, *, timeout: float) -> str:
    """Connect without MQTT, on the same path as a client, and return why it fails. Blocks.

    Args:
        config: the connection settings.
        timeout: seconds for each step.
    """
    where = f"{config.host}:{config.port}"
    who = config.client_id
    is_reached = False
    try:
        context = network.tls_context(config)
        with network.connect(config.host, config.port, via=config, timeout=timeout) as plain:
            is_reached = True
            if context is None:
                return (
                    f"{where} accepts connections but dropped this client; if it requires TLS, set [broker] tls = true"
                )
            with context.wrap_socket(plain, server_hostname=config.host) as secure:
                if problem := _try_protocol(secure, config):
                    return f"{where} {problem}"
    except ConfigError as error:
        return str(error)
    except socket.gaierror as error:
        return f"cannot resolve the hostname {config.host} ({error.strerror}); check [broker] host and DNS"
    except TimeoutError:
        return f"{where} did not accept {who} in time; check the network and the broker's log"
    except ssl.SSLError as error:
        return _explain_tls(config, error)
    except OSError as error:
        if not (is_reached and isinstance(error, ConnectionError)):
            return f"{where} is unreachable ({error.strerror or error}); is the broker running there?"
    # The embedded broker rejects a certificate without a TLS alert.
    closed = f"{where} closed the connection of {who}. Check the broker's log"
    return f"{closed}. {MAYBE_REVOKED}" if config.client_certificate else closed


def _try_protocol(secure: ssl.SSLSocket, config: ConnectionConfig) -> str:
    """Return what is wrong with the protocol inside TLS; empty if nothing is known.

    Raises:
        OSError: the server rejects the client's certificate, or does not respond.
    """
    if config.websocket:
        status = _request_upgrade(secure, config)
        if not status:
            return "does not speak WebSockets; check [broker] port, or remove websocket"
        if status != 101:
            return f"answered the WebSocket request with HTTP status {status}; check the path in [broker] websocket"
        return ""
    try:
        # TLS 1.3: a rejected client certificate shows only when something is read.
        secure.recv(1)
    except TimeoutError:
        with contextlib.suppress(OSError):
            if _request_upgrade(secure, config):
                return 'is a web server; set [broker] websocket (such as "/mqtt") or alpn, or check port'
        raise
    return ""


def _request_upgrade(secure: ssl.SSLSocket, config: ConnectionConfig) -> int:
    """Request a WebSocket, and return the HTTP status; 0 if the answer is not HTTP."""
    lines = (
        f"GET {config.websocket or '/'} HTTP/1.1",
        f"Host: {config.host}:{config.port}",
        "Upgrade: websocket",
        "Connection: Upgrade",
        f"Sec-WebSocket-Key: {base64.b64encode(os.urandom(16)).decode()}",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Protocol: mqtt",
    )
    with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
        secure.sendall("\r\n".join((*lines, "", "")).encode())
    with contextlib.suppress(ConnectionError, TimeoutError):
        if found := re.match(rb"HTTP/\S+ (\d{3})", secure.recv(64)):
            return int(found[1])
    return 0


def _explain_tls(config: ConnectionConfig, error: ssl.SSLError) -> str:
    broker = f"the broker at {config.host}:{config.port}"
    if isinstance(error, ssl.SSLCertVerificationError):
        trusted = ". Check that [broker] host matches the certificate, and set ca if the authority is private"
        if not config.system_ca:
            trusted = (
                ". Check that [broker] host and ca.pem match the certificate, or set system_ca if the authority is "
                "public"
            )
        return (
            f"the certificate of {broker} is not trusted: {error.verify_message} (this machine's clock reads "
            f"{format_time(unix_ms())}){trusted}" + ". The proxy may be intercepting TLS" * bool(config.proxy)
        )
    words = re.sub(r"^(SSLV3|TLSV13?)_ALERT_", "", error.reason or "").replace("_", " ").lower() or "TLS failed"
    if words == "no application protocol":
        return f"{broker} does not support the protocol {config.alpn!r}; check [broker] alpn"
    if words == "wrong version number":
        return f"{broker} does not speak TLS; check [broker] port"
    if not config.client_certificate:
        return f"{broker} aborted the TLS handshake ({words}); it may need [broker] client_certificate = true"
    rejected = f"{broker} rejected the certificate of {config.client_id}: {words}"
    if "certificate revoked" in words:
        return f"{rejected}. Ask the operator for {_REPLACE}"
    if words == "unknown ca":
        rejected += (
            ". If the hub was replaced, a device connects again after its daily renewal, or after `fleetfed-device "
            "renew --force` and a restart"
        )
    return (
        f"{rejected}. {MAYBE_REVOKED}. Otherwise, check that the broker belongs to this fleet, that its revocation "
        "list has not expired and that its clock is correct"
    )
