"""Find Mosquitto, and generate its configuration."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

from fleetfed.broker.config import BrokerConfig
from fleetfed.shared.errors import ConfigError

_VERSION_PATTERN: Final = re.compile(r"mosquitto version (\d+)\.(\d+)\.(\d+)")
_PLUGIN_DIRECTORIES: Final = ("lib", "lib/*", "lib/*/mosquitto")
_DAEMON_SEARCH_PATH: Final = "/usr/local/sbin:/usr/sbin:/sbin"
"""Distributions put the daemon in these directories, which are not in a user's PATH."""


def find_mosquitto() -> str | None:
    """Return the path of the mosquitto program, or ``None`` if it is not installed."""
    return shutil.which("mosquitto") or shutil.which("mosquitto", path=_DAEMON_SEARCH_PATH)


def find_acl_plugin() -> Path | None:
    """Return the path of the ACL plugin of Mosquitto 2.1 and newer, or ``None``."""
    program = find_mosquitto()
    install_prefixes = [] if program is None else [Path(program).absolute().parents[1]]
    for prefix in (*install_prefixes, Path("/usr"), Path("/usr/local")):
        for directory in _PLUGIN_DIRECTORIES:
            for path in sorted(prefix.glob(f"{directory}/mosquitto_acl_file.so")):
                return path
    return None


def probe_version(program: str | None = None) -> tuple[int, int, int]:
    """Return the version of the installed Mosquitto.

    Raises:
        ConfigError: it is not installed, or does not report its version.
    """
    program = program or find_mosquitto()
    if program is None:
        raise ConfigError(
            "Mosquitto is not installed, but a broker for other machines needs it; install the `mosquitto` package"
        )
    # `mosquitto -h` exits with 3 in some versions and 0 in others, so ignore the exit code.
    result = subprocess.run([program, "-h"], capture_output=True, text=True, timeout=10, check=False)
    match = _VERSION_PATTERN.search(result.stdout + result.stderr)
    if match is None:
        raise ConfigError(f"`{program} -h` did not print a version; check that this program is Mosquitto")
    return int(match[1]), int(match[2]), int(match[3])


def render_config(
    config: BrokerConfig,
    *,
    version: tuple[int, ...] = (2, 0, 11),
    acl_file: Path | None = None,
    port: int | None = None,
    user: str | None = None,
    log_file: Path | None = None,
) -> str:
    """Return the text of ``mosquitto.conf``.

    Args:
        config: the address, the files and the limits.
        version: the version of the Mosquitto that will read the file.
        acl_file: overrides ``config.acl_file``.
        port: overrides ``config.port``. Use it if that is 0, which Mosquitto does not accept.
        user: the account that Mosquitto switches to when root starts it. With None, that is ``mosquitto``.
        log_file: where to log. With None, Mosquitto logs to standard error.
    """
    limits = config.limits
    acl_file = acl_file or config.acl_file
    lines = [
        "# Generated; do not edit. SIGHUP makes Mosquitto read the ACL, certificates and revocation list again.",
        # A TLS client is named by its certificate, so only an unencrypted loopback listener has anonymous clients.
        f"allow_anonymous {'true' if config.tls is None else 'false'}",
        f"log_dest {f'file {log_file}' if log_file is not None else 'stderr'}",
        "log_type error",
        "log_type warning",
        "log_type notice",
        "connection_messages false",
        f"max_packet_size {limits.max_packet}",
        f"max_inflight_messages {limits.max_inflight}",
        f"max_queued_messages {limits.max_queued_messages}",
        f"max_queued_bytes {limits.max_queued_bytes}",
        "max_keepalive 300",
        # Persistence is unnecessary, as members republish lost messages, and each save rewrites the whole database.
        "persistence false",
        "persistent_client_expiration 168h",
        # Otherwise, a small answer may wait 40 ms for another packet to share a segment with.
        "set_tcp_nodelay true",
    ]
    if user is not None:
        lines.append(f"user {user}")
    if acl_file is not None:
        # Mosquitto 2.1 moved ACL files into a plugin and deprecated the `acl_file` option, which 3.0 will remove.
        plugin = find_acl_plugin() if version >= (2, 1) else None
        if plugin is not None:
            lines += [f"global_plugin {plugin}", f"plugin_opt_acl_file {acl_file}"]
        else:
            lines.append(f"acl_file {acl_file}")
    lines += ["", f"listener {config.port if port is None else port} {config.host}".rstrip()]
    lines.append(f"max_connections {limits.max_connections}")
    if config.tls is not None:
        lines += [
            f"cafile {config.tls.ca}",
            f"certfile {config.tls.cert}",
            f"keyfile {config.tls.key}",
            "tls_version tlsv1.2",
            "require_certificate true",
            "use_identity_as_username true",
            # Without this, another valid device could take over a session with its queued messages.
            "use_username_as_clientid true",
        ]
        if config.tls.crl is not None:
            lines.append(f"crlfile {config.tls.crl}")
    return "\n".join(lines) + "\n"
