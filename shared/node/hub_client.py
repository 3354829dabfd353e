"""The HTTPS client of the hub's enrollment service, for devices, brokers and operators."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from fleetfed.shared.control.errors import NoAnswerError
from fleetfed.shared.errors import ConfigError, FleetFedError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt import network
from fleetfed.shared.trust.enrollment import COMMAND_SEAL
from fleetfed.shared.trust.invitation import pin
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.enrollment import MAX_ANSWER_BYTES
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.hub import MAX_COMMAND_BYTES, HubCommand, HubOperation, HubReply

DEFAULT_PORT: Final = 8443
TIMEOUT_SECONDS: Final = 30.0
INVALID_ARGUMENT_ERROR: Final = "invalid"
"""The error label of a command whose arguments the service rejects."""


class NotReachedError(NoAnswerError):
    """The enrollment service gave no valid response. Send the same request again."""


def hub_url(host: str, port: int) -> str:
    """Return the URL of an enrollment service."""
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def hub_address(url: str) -> tuple[str, int]:
    """Return the host and the port in the URL of an enrollment service.

    Raises:
        ConfigError: The URL is invalid.
    """
    try:
        parts = urlsplit(url)
        if parts.scheme == "https" and parts.hostname and not parts.query and not parts.username:
            return parts.hostname, parts.port or DEFAULT_PORT
    except ValueError:
        pass
    raise ConfigError(f"{url!r} is not a valid enrollment URL. Expected https://HOST:PORT")


@dataclass(frozen=True, slots=True)
class HubClient:
    """Sends each request over a new connection.

    Attributes:
        url: ``https://host:port``.
        context: The TLS context that verifies the service's certificate.
        via: The settings that name a proxy.
        timeout: Seconds for each network operation.
    """

    url: str
    context: ssl.SSLContext
    via: network.ProxyConfig | None = None
    timeout: float = TIMEOUT_SECONDS

    def request(
        self, path: str, body: bytes | Callable[[bytes], bytes] | None = None, *, limit: int = MAX_ANSWER_BYTES
    ) -> bytes:
        """POST ``body``, or GET if there is none. Return at most ``limit`` + 1 bytes of the response.

        If ``body`` is a function, it makes the body from the TLS certificate of the server, in DER.

        Raises:
            ConfigError: The URL or a command's argument is wrong, or the proxy makes no connection.
            RemoteProtocolError: The service rejects the request.
            NotReachedError: The service did not answer.
        """
        host, port = hub_address(self.url)
        connection = http.client.HTTPSConnection(host, port, timeout=self.timeout, context=self.context)
        try:
            if self.via is not None and self.via.proxy:
                with network.connect(host, port, via=self.via, timeout=self.timeout) as tunnel:
                    connection.sock = self.context.wrap_socket(tunnel, server_hostname=host)
            else:
                connection.connect()
            if callable(body):
                body = body(connection.sock.getpeercert(binary_form=True) or b"")
            target = urlsplit(self.url).path.rstrip("/") + path
            connection.request("GET" if body is None else "POST", target, body)
            response = connection.getresponse()
            data = response.read(limit + 1)
            if response.length and len(data) <= limit:
                raise http.client.IncompleteRead(data, response.length)
        except ssl.SSLCertVerificationError as error:
            raise NotReachedError(
                f"the certificate for {self.url} could not be verified with the fleet's CA ({error.verify_message})"
            ) from error
        except (OSError, http.client.HTTPException) as error:
            raise NotReachedError(
                f"cannot reach {self.url}: {str(error) or type(error).__name__}. Check that the hub has joined, and "
                f"that its port {port} is open"
            ) from error
        finally:
            connection.close()
        if response.status == http.client.OK:
            return data
        raise self._rejection(response.status, data)

    def ask(self, operation: HubOperation, key: SigningKey, certificate: bytes = b"") -> HubReply:
        """Sign and send a command. The errors are those of `request`."""
        # Unlock the key before connecting, because the service would time out while the user types a passphrase.
        key.unlock()

        def seal(server: bytes) -> bytes:
            return COMMAND_SEAL.close(
                HubCommand(operation=operation, addressee=digest(server), certificate=certificate), key
            )

        return codec.decode(
            HubReply, self.request("/v1/command", seal, limit=MAX_COMMAND_BYTES), limit=MAX_COMMAND_BYTES
        )

    def _rejection(self, status: int, body: bytes) -> FleetFedError:
        try:
            table = json.loads(body)
            detail = str(table["detail"])[:500]
            if table["error"] == INVALID_ARGUMENT_ERROR:
                return ConfigError(detail)
            reason = RejectReason(table["error"])
        except (ValueError, KeyError, TypeError):
            return NotReachedError(f"{self.url} responded with HTTP status {status}. See the service's log")
        if reason is RejectReason.OVERLOADED:
            return NotReachedError(f"{self.url}: {detail}")
        return RemoteProtocolError(reason, detail)


def fetch_ca(url: str, expected_pin: bytes, *, via: network.ProxyConfig | None = None) -> bytes:
    """Download the fleet's CA certificate, in PEM. The pin authenticates it, so TLS verification is off.

    Raises:
        ConfigError: The service has another CA.
        NotReachedError: The service did not answer.
    """
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    ca = HubClient(url, unverified, via).request("/v1/ca")
    if pin(ca) != expected_pin:
        raise ConfigError(
            f"the hub at {url} belongs to another fleet than the invitation (expected CA "
            f"{expected_pin.hex()[:8]}, found "
            f"{pin(ca).hex()[:8]}). Ask the operator for a new invitation"
        )
    return ca
