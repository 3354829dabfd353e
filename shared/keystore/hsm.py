"""Sign with an Ed25519 key that stays in a PKCS#11 token, such as a hardware security module (HSM)."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from urllib.parse import unquote, unquote_to_bytes

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.keystore import passphrase
from fleetfed.shared.system.extras import how_to_install

try:
    import pkcs11
except ImportError as error:
    raise ConfigError(f"a key in a PKCS#11 token needs python-pkcs11: {how_to_install('pkcs11')}") from error

_URI_ATTRIBUTES: Final = {"token", "serial", "object", "id", "module-path", "pin-source"}
_IGNORED_URI_ATTRIBUTES: Final = {"manufacturer", "model", "type"}
"""Attributes that p11tool prints, and that are not needed to find a key."""
_SESSION_LOCK: Final = threading.Lock()
"""A session performs one operation at a time."""


class TokenKey:
    """The key that an RFC 7512 URI names. Every method raises `ConfigError` if the token fails."""

    def __init__(self, uri: str) -> None:
        path, _, query = uri.removeprefix("pkcs11:").partition("?")
        self._parts = dict(
            attribute.partition("=")[::2] for attribute in (*path.split(";"), *query.split("&")) if attribute
        )
        self._name = f"pkcs11:{path}"
        self._private: Any = None
        if unknown := sorted(self._parts.keys() - _URI_ATTRIBUTES - _IGNORED_URI_ATTRIBUTES):
            raise ConfigError(f"a PKCS#11 URI cannot contain {unknown[0]}; use {', '.join(sorted(_URI_ATTRIBUTES))}")
        if not self._text("module-path") or not (self._text("object") or self._text("id")):
            raise ConfigError(f"{self._name} is incomplete; expected pkcs11:token=NAME;object=NAME?module-path=LIBRARY")

    def public(self) -> bytes:
        """Return the public key, which needs no PIN."""
        with self._access(), self._token().open() as session:
            # Tokens return the point either bare or in a DER octet string.
            return bytes(self._find(session, pkcs11.ObjectClass.PUBLIC_KEY)[pkcs11.Attribute.EC_POINT][-32:])

    def sign(self, data: bytes) -> bytes:
        """Return the signature of ``data``. Log in if there is no session yet, or if the token has ended it."""
        with self._access():
            if self._private is not None:
                with suppress(pkcs11.PKCS11Error):
                    return bytes(self._private.sign(data, mechanism=pkcs11.Mechanism.EDDSA))
            source = (self._text("pin-source") or "").removeprefix("file:")
            pin = passphrase.ask(f"the PIN of {self._name}", source, "add pin-source=FILE to the URI")
            try:
                session = self._token().open(user_pin=pin)
            except pkcs11.UserAlreadyLoggedIn:
                # All sessions of a process share one login.
                session = self._token().open()
            self._private = self._find(session, pkcs11.ObjectClass.PRIVATE_KEY)
            return bytes(self._private.sign(data, mechanism=pkcs11.Mechanism.EDDSA))

    def _token(self) -> Any:
        serial = self._text("serial")
        library = pkcs11.lib(unquote(self._parts["module-path"]))
        return library.get_token(token_label=self._text("token"), token_serial=serial.encode() if serial else None)

    def _find(self, session: Any, kind: int) -> Any:
        id_ = unquote_to_bytes(self._parts.get("id", "")) or None
        return session.get_key(kind, pkcs11.KeyType.EC_EDWARDS, label=self._text("object"), id=id_)

    def _text(self, name: str) -> str | None:
        return unquote(self._parts.get(name, "")) or None

    @contextmanager
    def _access(self) -> Iterator[None]:
        try:
            with _SESSION_LOCK:
                yield
        except pkcs11.PKCS11Error as error:
            raise ConfigError(
                f"cannot use {self._name}: {error!r}. Check the module, the PIN, and that the token is connected and "
                "holds this Ed25519 key"
            ) from error
