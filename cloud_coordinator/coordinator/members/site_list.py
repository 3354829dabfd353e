"""Verify and store the authority's list of sites, which all tasks share."""

from __future__ import annotations

import logging
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.sites import SiteList

_log = logging.getLogger(__name__)

_SITE_LIST_DOCUMENT: Final = "site_list"


class AuthoritySites:
    """The latest list of sites that has reached the coordinator.

    Args:
        store: The main database.
        verifier: Checks the authority's signature.
        provisioned: The signed list in the coordinator's identity; empty for none.

    Attributes:
        current: The list. It has version 0 until one arrives.
        signed: That list as the authority has signed it; empty until one arrives.
    """

    def __init__(self, store: CoordinatorStore, verifier: Verifier, provisioned: bytes) -> None:
        self._store = store
        self._verifier = verifier
        self.current = SiteList(version=0)
        self.signed = b""
        if stored := store.document(_SITE_LIST_DOCUMENT):
            self.current = self._open_copy(stored, "the database")
            self.signed = stored if self.current.version else b""
        self.adopt_copy(provisioned, "the identity directory")

    def open(self, message: bytes) -> SiteList:
        """Verify a signed list as of its issue time, and return it.

        Raises:
            RemoteProtocolError: The authority did not sign it.
        """
        issued = parse_header(message).fields.issued_at
        sites, _, _ = self._verifier.open(message, SiteList, kind=MessageKind.SITES, now=issued)
        return sites

    def adopt(self, message: bytes, sites: SiteList) -> None:
        """Store and activate a verified list, unless the current one is at least as new."""
        if sites.version > self.current.version:
            self._store.put_document(_SITE_LIST_DOCUMENT, message)
            self.current = sites
            self.signed = message

    def adopt_copy(self, message: bytes, source: str) -> None:
        """Verify and `adopt` the list in ``source``, if it has one. An invalid list is only logged."""
        if message:
            self.adopt(message, self._open_copy(message, source))

    def _open_copy(self, message: bytes, source: str) -> SiteList:
        try:
            return self.open(message)
        except RemoteProtocolError as error:
            _log.warning("ignored the list of sites in %s: %s. Run `fleetfed keys publish`", source, error)
            return SiteList(version=0)
