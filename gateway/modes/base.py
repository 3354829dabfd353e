"""The interface of a round's mode (plain or secure) at a gateway. No code outside this package depends on the mode.

`ModeRules` are the rules of one plan, without secrets: `RoundMachine` asks them what to accept and what to reveal.
`Summation` is the sum of the open round: one vector for any number of devices, rebuilt from the journal after a crash.
It decodes and adds updates, with the secrets of the round if the mode has any.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, Protocol

from fleetfed.gateway.events import CommitArrived, UpdateNorm
from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum, Ring
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.privacy.mechanism import add_gateway_noise
from fleetfed.shared.wire.envelope import HeaderFields, MessageId, SignedHeader, parse_header
from fleetfed.shared.wire.messages import DATA_REASONS, Plan, Reveal
from fleetfed.shared.wire.update import UpdateExtension


class ModeRules(ABC):
    """Rules of one mode, for one plan.

    Args:
        plan: the signed plan.
        ring: the integer arithmetic in which the plan's updates are summed.
    """

    def __init__(self, plan: Plan, ring: Ring) -> None:
        self.plan = plan
        self.ring = ring

    def disclosed_reason(self, reason: str) -> str:
        """Return why a device declined; empty where that reveals something about its data in a DP round."""
        return "" if self.plan.privacy is not None and reason in DATA_REASONS else reason

    def new_secrets(self, randomness: Callable[[int], bytes]) -> bytes:
        """Return new secrets of this gateway for the round, as the journal stores them; empty if the mode has none.

        Args:
            randomness: returns the given number of unpredictable bytes.
        """
        return b""

    @abstractmethod
    def summation(self, secrets: bytes) -> Summation:
        """Return an empty sum.

        Args:
            secrets: what `new_secrets` made, perhaps before a restart.

        Raises:
            StorageError: the mode needs secrets, and these are missing or corrupt.
        """

    def check_update(self, header: HeaderFields, extension: UpdateExtension) -> None:
        """Check the number format, the body size and the sealed seeds in a verified header against the plan.

        Raises:
            RemoteProtocolError: `WRONG_SHAPE` or `TOO_LARGE`.
        """
        layout = self.ring.layout
        fields = (
            ("bits", extension.bits, self.ring.bits),
            ("lane_bits", extension.lane_bits, layout.lane_bits),
            ("dimension", extension.dimension, layout.dimension),
            ("meta_words", extension.meta_words, layout.meta_words),
        )
        for name, actual, planned in fields:
            if actual != planned:
                raise RemoteProtocolError(
                    RejectReason.WRONG_SHAPE,
                    f"the update's `{name}` field is {actual}, but the plan requires {planned}",
                )

    def find_outliers(self, lengths: Mapping[str, UpdateNorm]) -> dict[str, float]:
        """Return the relative norm of each update to leave out, by device. Masked updates are never outliers."""
        return {}

    def shortfall(self, owners: Sequence[str]) -> int:
        """Return how many more updates a site needs for a sum, given the owner of each accepted update."""
        return 0

    def check_part(self, owners: Sequence[str], *, proposed: int) -> None:  # noqa: B027 - most modes accept all
        """Check whether a commit may be answered with a sum.

        Args:
            owners: the owner of each committed device of this site; not empty.
            proposed: number of updates that this site proposed.

        Raises:
            RemoteProtocolError: a sum over the committed updates must not leave the gateway.
        """

    @abstractmethod
    def reveal_limit(self) -> int:
        """Return the maximum size in bytes of a reveal from below."""

    @abstractmethod
    def open_reveal(self, header: SignedHeader, body: bytes | memoryview) -> tuple[Reveal, PartialSum | None]:
        """Check and decode a child gateway's reveal. Return it with its partial sum, or None if it has none.

        Raises:
            RemoteProtocolError: the message, its sizes, or the visible part of the sum is invalid.
        """

    def reveal_work(self, local_count: int) -> int:
        """Return how many updates must be added to reveal ``local_count`` updates; 1 if their sum exists already."""
        return 1


class UpdateSource(Protocol):
    """The part of the journal that sums use."""

    def updates(self, message_ids: Iterable[MessageId]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the headers and bodies of stored updates, one at a time."""

    def scratch(self) -> BinaryIO:
        """Return an empty file on the journal's disk that is deleted when it is closed."""


class Summation(ABC):
    """The sum of a round. Only `open` may run in several threads at a time.

    The sum of this site's devices and the sum from below are kept apart until the reveal, so that `release` alone
    decides what leaves the gateway.

    Args:
        rules: the rules of the plan's mode.
    """

    def __init__(self, rules: ModeRules) -> None:
        self.rules = rules
        self.ring = rules.ring
        self._capacity = rules.plan.quorum.cohort_cap
        self._local_sum = Accumulator(self.ring, capacity=self._capacity)
        self._downstream_sum = Accumulator(self.ring, capacity=self._capacity)

    # --- Differs by mode ------------------------------------------------------------------------------------------

    @abstractmethod
    def open(self, header: SignedHeader, body: bytes | memoryview) -> Any:
        """Decode an update's body, check it as far as the mode allows, and return what `add` takes.

        Args:
            header: the verified header of an admitted update.
            body: the received bytes.

        Raises:
            RemoteProtocolError: the body is invalid, such as `BODY_MISMATCH`.
        """

    def norm(self, opened: Any) -> UpdateNorm | None:
        """Measure a decoded update; None if the mode hides its values."""
        return None

    @abstractmethod
    def add(self, opened: Any) -> None:
        """Add one decoded update."""

    @abstractmethod
    def subtract(self, opened: Any) -> None:
        """Subtract one decoded update."""

    @abstractmethod
    def reveal(self, commit: CommitArrived, local_ids: Sequence[MessageId], source: UpdateSource) -> Reveal:
        """Return the reveal for the tier above; the sum cannot be used afterward.

        Args:
            commit: the commit that the reveal answers.
            local_ids: committed updates of this site's devices, in order.
            source: holds the stored updates.
        """

    @property
    def seal_key(self) -> bytes:
        """The public key that devices seal their updates to, published in the cosignature; empty for none."""
        return b""

    @property
    def noise_secret(self) -> bytes:
        """Secret seed of the gateway's noise, stored in the journal until the reveal; empty for no noise.

        Gateways add noise only in secure rounds, so only those rounds have this secret (`mechanism.check_privacy`).
        """
        return b""

    def release(self, local_sum: PartialSum, members: Sequence[MessageId], source: UpdateSource) -> PartialSum:
        """Turn the exact sum of this site's updates into what leaves the gateway; called once.

        Noise is added here and nowhere else, so overriding methods end by calling this one. The same sum always gets
        the same noise, even after a crash or with a restored journal.

        Args:
            local_sum: the exact sum.
            members: message ids of the updates in the sum.
            source: holds the stored updates.
        """
        return add_gateway_noise(local_sum, self.noise_secret)

    # --- Common to all modes --------------------------------------------------------------------------------------

    def merge(self, partial: PartialSum | None) -> None:
        """Add the sum of a reveal from below."""
        if partial is not None:
            self._downstream_sum.merge(partial)

    def drop(self, updates: Iterable[tuple[bytes, bytes]]) -> None:
        """Subtract updates, given their stored headers and bodies."""
        for header, body in updates:
            self.subtract(self.open(parse_header(header), body))

    def rebuild(
        self, updates: Iterable[tuple[bytes, bytes]], reveals: Iterable[bytes]
    ) -> dict[MessageId, UpdateNorm | None]:
        """Rebuild the sum from stored updates (headers and bodies) and reveals (whole messages).

        Returns:
            The `norm` of each update, which the journal does not store.
        """
        norms = {}
        for raw, body in updates:
            header = parse_header(raw)
            opened = self.open(header, body)
            norms[header.fields.message_id] = self.norm(opened)
            self.add(opened)
        for raw in reveals:
            self.merge(self.open_stored(raw)[1])
        return norms

    def open_stored(self, reveal: bytes) -> tuple[Reveal, PartialSum | None]:
        """Decode a stored reveal from below, as `ModeRules.open_reveal`."""
        header = parse_header(reveal)
        return self.rules.open_reveal(header, memoryview(reveal)[header.size :])

    def total(self, members: Sequence[MessageId], source: UpdateSource) -> PartialSum:
        """Return this site's sum, after `release`, plus the sums of the child gateways."""
        local_sum = self._local_sum.report()
        below = self._downstream_sum.report()
        if not local_sum.count:
            return below
        released = self.release(local_sum, members, source)
        total = Accumulator(self.ring, capacity=self._capacity, words=released.words, count=local_sum.count)
        if below.count:
            total.merge(below)
        return total.report()
