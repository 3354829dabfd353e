"""The embedded broker's TLS context."""

from __future__ import annotations

import ssl

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a context that requires TLS 1.2 or newer, and a client certificate from the fleet's CA.

    Raises:
        ConfigError: a file is missing or invalid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    # Session resumption would skip the check against the revocation list.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0
    try:
        context.load_cert_chain(files.cert, files.key)
    except OSError as error:
        raise ConfigError(f"cannot load the TLS certificate {files.cert} with key {files.key}: {error}") from error
    try:
        context.load_verify_locations(files.ca)
    except OSError as error:
        raise ConfigError(f"cannot load the CA certificate {files.ca}: {error}") from error
    if files.crl is not None:
        try:
            context.load_verify_locations(files.crl)
        except OSError as error:
            raise ConfigError(f"cannot load the revocation list {files.crl}: {error}") from error
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context
