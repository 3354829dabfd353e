"""Restart the server's momentum once a device is excluded, because it still holds that device's updates."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Annotated, Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.schema import Length
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.fields import Count, Id

_EXCLUSIONS_DOCUMENT: Final = "exclusions"


@dataclass(frozen=True, slots=True, kw_only=True)
class Exclusions:
    """Who was excluded when the last training round opened.

    Attributes:
        quarantined: The quarantined devices, including the withdrawn ones.
        revocations: The version of the revocation list. Its serial numbers do not tell which devices have trained.
        is_restart_due: Whether no version was made since the latest exclusion.
    """

    quarantined: Annotated[tuple[Id, ...], Length(0, limits.MAX_QUARANTINED_DEVICES)] = ()
    revocations: Count = 0
    is_restart_due: bool = False


class MomentumRestart:
    """Decides which step of one task starts without momentum. Changes are part of the surrounding transaction.

    That is the first step without the device. A round that is open during its exclusion may still count its update.
    """

    def __init__(self, store: CoordinatorStore) -> None:
        self._store = store
        stored = store.decoded_document(_EXCLUSIONS_DOCUMENT, Exclusions, description="list of exclusions")
        self._exclusions = stored or Exclusions()

    @property
    def is_due(self) -> bool:
        """Whether the open round's step starts without momentum."""
        return self._exclusions.is_restart_due

    def round_opened(self, quarantined: Collection[str], revocations: int) -> None:
        """Compare the exclusions of a new training round with those of the one before it."""
        before = self._exclusions
        has_new = revocations != before.revocations or not set(quarantined) <= set(before.quarantined)
        self._put(
            Exclusions(
                quarantined=tuple(sorted(quarantined)), revocations=revocations, is_restart_due=self.is_due or has_new
            )
        )

    def step_stored(self) -> None:
        """Record that the open round has made a version."""
        self._put(replace(self._exclusions, is_restart_due=False))

    def _put(self, exclusions: Exclusions) -> None:
        if exclusions != self._exclusions:
            self._exclusions = exclusions
            self._store.put_document(_EXCLUSIONS_DOCUMENT, codec.encode(exclusions))
