"""Build the TLS context, password and proxy options for paho-mqtt and aiomqtt from the configuration.

Files are read on every call, so a renewed certificate or token works without a restart.
"""

from __future__ import annotations

import importlib.util
import os
import socket
import ssl
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import ConnectionConfig, parse_proxy
from fleetfed.shared.mqtt.paho_fixes import socket_class
from fleetfed.shared.mqtt.tls import client_context


class ProxyConfig(Protocol):
    """The two proxy settings. See `Endpoint`."""

    @property
    def proxy(self) -> str: ...  # noqa: D102

    @property
    def proxy_password_file(self) -> Path | None: ...  # noqa: D102


def tls_context(
    config: ConnectionConfig, *, on_socket: Callable[[ssl.SSLSocket], None] | None = None
) -> ssl.SSLContext | None:
    """Return the TLS context for a paho client; None for a connection without TLS.

    Args:
        config: the connection settings.
        on_socket: called with each socket of the context, before its handshake.

    Raises:
        ConfigError: a TLS file is missing or invalid.
    """
    if config.tls is None:
        return None
    context = client_context(config.tls, system_ca=config.system_ca, client_certificate=config.client_certificate)
    context.sslsocket_class = socket_class(websocket=bool(config.websocket), on_socket=on_socket)
    if config.alpn:
        context.set_alpn_protocols([config.alpn])
    return context


def password(config: ConnectionConfig) -> str | None:
    """Return the MQTT password or token; None if there is none.

    Raises:
        ConfigError: the file is missing, empty or not text.
    """
    return _read_secret(config.password_file, "password_file") if config.password_file else None


def proxy_options(config: ProxyConfig) -> dict[str, Any]:
    """Return the proxy as keyword arguments of paho's ``proxy_set`` and of ``socks.create_connection``; empty for none.

    The proxy resolves the broker's name, because a device behind a firewall often cannot.

    Raises:
        ConfigError: PySocks is not installed, the password file is invalid, or the environment names a proxy.
    """
    if not config.proxy:
        # paho would silently use the proxy in `mqtt_proxy`, but the diagnosis of a failed connection would bypass it.
        variables = [name for name, value in os.environ.items() if name.lower() == "mqtt_proxy" and value]
        if variables and importlib.util.find_spec("socks"):
            raise ConfigError(
                f"the environment variable {variables[0]} is not supported; unset it and use [broker] proxy instead"
            )
        return {}
    try:
        import socks
    except ImportError as error:
        raise ConfigError("[broker] proxy requires PySocks, which is not installed; install fleetfed[proxy]") from error
    url = parse_proxy(config.proxy)
    secret = url.password and urllib.parse.unquote(url.password)
    if config.proxy_password_file is not None:
        secret = _read_secret(config.proxy_password_file, "proxy_password_file")
    return {
        "proxy_type": socks.HTTP if url.scheme == "http" else socks.SOCKS5,
        "proxy_addr": url.hostname,
        "proxy_port": url.port,
        "proxy_username": url.username and urllib.parse.unquote(url.username),
        "proxy_password": secret,
    }


def connect(host: str, port: int, *, via: ProxyConfig, timeout: float) -> socket.socket:
    """Return a TCP connection to a server, through the proxy if there is one.

    Raises:
        ConfigError: the proxy fails to connect.
        OSError: there is no proxy, and the server cannot be reached.
    """
    proxy = proxy_options(via)
    if not proxy:
        return socket.create_connection((host, port), timeout=timeout)
    import socks

    name = f"the proxy {proxy['proxy_addr']}:{proxy['proxy_port']}"
    address = f"{host}:{port}"
    try:
        tunnel: socket.socket = socks.create_connection((host, port), timeout=timeout, **proxy)
    except (socks.ProxyConnectionError, socket.gaierror) as error:
        cause = getattr(error, "socket_err", error)
        raise ConfigError(f"{name} cannot be reached ({cause.strerror or cause}): check [broker] proxy") from error
    except UnicodeError as error:
        raise ConfigError(
            f"{name} does not speak HTTP; check the scheme (http:// or socks5://) of [broker] proxy"
        ) from error
    except OSError as error:
        cause = getattr(error, "socket_err", None) or error
        # PySocks begins the text with the HTTP status or the SOCKS5 reply code, and may add lines of advice.
        answer = str(cause).partition("\n")[0]
        if isinstance(cause, socks.SOCKS5AuthError) or answer.startswith(("401", "407")):
            problem = "rejected the username or password; check [broker] proxy and proxy_password_file"
        elif answer.startswith(("403", "405", "0x02")):
            problem = (
                f"forbids connections to {address} ({answer}); ask its administrator to allow them"
                + ", or use port 443" * (port != 443)
            )
        elif isinstance(cause, socks.HTTPError | socks.SOCKS5Error):
            problem = f"cannot reach {address} ({answer}): check host and port, and that the server is running"
        else:
            problem = (
                f"did not connect to {address} ({answer}); "
                "check [broker] host and the scheme (http:// or socks5://) of "
                "[broker] proxy"
            )
        raise ConfigError(f"{name} {problem}") from error
    return tunnel


def check_files(config: ConnectionConfig) -> None:
    """Read every file that a connection needs.

    Raises:
        ConfigError: a file is missing or invalid.
    """
    tls_context(config)
    password(config)
    proxy_options(config)


def _read_secret(path: Path, setting: str) -> str:
    try:
        secret = path.read_text("utf-8").rstrip("\r\n")
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}. Check [broker] {setting}") from error
    except UnicodeDecodeError:
        # Discard the decoder's error, because it contains the secret.
        secret = ""
    if not 0 < len(secret.encode()) < 1 << 16:
        raise ConfigError(f"{path} ([broker] {setting}) must contain the secret as UTF-8 text of 1 to 65,535 bytes")
    return secret
