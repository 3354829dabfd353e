"""Track the must-understand fields that a member does not know, so that operators see it as too old. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.errors import RemoteProtocolError, TooOldError
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.topics import Broadcast

CARD_SOURCE: Final = "card"
"""The source of fields in the latest model's card. All other sources are broadcasts."""


class UnknownFields:
    """The must-understand fields in the latest message of each source that this version does not know.

    Attributes:
        in_plan: An unknown field in the last plan, or empty. It does not block the member after that round. Otherwise,
            no round could open after the operator has turned the new feature off.
        in_release: An unknown field in the card of a device's release, or empty. The device still trains.
    """

    def __init__(self, verifier: Verifier) -> None:
        self.in_plan = self.in_release = ""
        self._verifier = verifier
        self._fields_by_source: dict[str, str] = {}

    @contextmanager
    def reading(self, source: str) -> Iterator[None]:
        """Wrap the reading of a source's latest message, and record a `TooOldError` before it propagates."""
        before = self._fields_by_source.pop(source, None)
        try:
            yield
        except TooOldError as error:
            # The verifier itself tracks an unknown policy setting until the policy changes. Do not attribute that
            # setting to this source.
            if error.unknown != self._verifier.too_old:
                self.record(source, error.unknown)
            raise
        except RemoteProtocolError:
            # A rejected message does not replace the one that was not understood.
            if before is not None:
                self._fields_by_source[source] = before
            raise

    def record(self, source: str, unknown: str) -> None:
        """Record an unknown field in a source's latest message."""
        self._fields_by_source[source] = unknown
        if source == Broadcast.PLAN:
            self.in_plan = unknown

    def forget(self, source: str) -> None:
        """Record that a source's message has been replaced."""
        self._fields_by_source.pop(source, None)

    def require(self, *sources: str) -> None:
        """Raise `TooOldError` if the latest message of one of these sources was not understood."""
        for source in sources:
            if source in self._fields_by_source:
                raise TooOldError(self._fields_by_source[source])

    @property
    def blocking(self) -> str:
        """An unknown field that keeps the member from being ready, or empty."""
        return self._verifier.too_old or next(iter(self._fields_by_source.values()), "")

    @property
    def reported(self) -> str:
        """The field to name to operators, or empty."""
        return self.blocking or self.in_plan or self.in_release
