"""The results of the last rounds, which the node of a site publishes for its members (`Broadcast.RESULTS`).

A receipt confirms that a message is durable. These results report whether a model version includes it. Almost all
accepted updates count, so only the exceptions are listed. Each tier publishes its own results: the coordinator to its
gateways, and each gateway to its devices and child gateways. A gateway lists at most `MAX_LISTED_LEFT_OUT_UPDATES` of
its devices' updates per round. Beyond that, each device asks about its own update, so its traffic does not grow with
its site.

>>> result = RoundResult(round=7, plan=bytes(8), version=8, left_out={"outlier": short_id(b"d" * 16)})
>>> result.reason_against(b"d" * 16), result.reason_against(b"e" * 16)
('outlier', '')
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.fields import Count, Label, Positive

KEPT_ROUNDS: Final = 8
"""The number of rounds whose results are published. A device that is away longer never learns its update's result."""
MAX_LISTED_LEFT_OUT_UPDATES: Final = 8
_SHORT_ID_BYTES: Final = 8
_REQUEST_MAGIC: Final = b"FFA1"

PlanName = Annotated[bytes, Length(_SHORT_ID_BYTES, _SHORT_ID_BYTES)]
Reason = Annotated[str, Length(0, 100)]


def short_id(identifier: bytes) -> bytes:
    """Return the first 8 bytes of a plan's hash or a message id, which are enough to tell them apart."""
    return identifier[:_SHORT_ID_BYTES]


def pack_ids(identifiers: Iterable[bytes]) -> bytes:
    """Return the short ids, sorted and concatenated."""
    return b"".join(sorted(map(short_id, identifiers)))


def unpack_ids(names: bytes) -> set[bytes]:
    """Split what `pack_ids` joined."""
    return {names[offset : offset + _SHORT_ID_BYTES] for offset in range(0, len(names), _SHORT_ID_BYTES)}


def contains_id(names: bytes, identifier: bytes) -> bool:
    """Return whether ``names``, as packed, contains ``identifier``."""
    target = short_id(identifier)
    offset = names.find(target)
    while offset % _SHORT_ID_BYTES and offset >= 0:
        offset = names.find(target, offset + 1)
    return offset >= 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundResult:
    """The outcome of the messages that a site accepted in one round.

    Attributes:
        round: the round number.
        plan: the first 8 bytes of its plan's hash.
        version: the version that includes the messages that were not left out; 0 if no version includes any. In an
            evaluation round, it is the version that they measured. In a statistics round, it is 1.
        reason: why no message counts; empty if there is a version.
        left_out: the messages that do not count, by reason: the first 8 bytes of each id, sorted and concatenated.
        abridged: whether ``left_out`` omits updates of the site's own devices, which must ask (`result_request`).
    """

    round: Positive
    plan: PlanName
    version: Count = 0
    reason: Reason = ""
    left_out: Annotated[dict[Label, Annotated[bytes, Length(0, limits.MAX_RESULTS_BYTES)]], Length(0, 64)] = field(
        default_factory=dict
    )
    abridged: bool = False

    def reason_against(self, message_id: bytes) -> str:
        """Return why an accepted message does not count; empty if it does."""
        if not self.version:
            return self.reason or "aborted"
        return next((reason for reason, names in self.left_out.items() if contains_id(names, message_id)), "")


@dataclass(frozen=True, slots=True, kw_only=True)
class Results:
    """A node's signed, retained report on recent rounds at its site.

    Attributes:
        rounds: oldest first.
        closed: the first 8 bytes of the hash of the last plan for which this gateway takes no more proposals or
            updates. It is set if the gateway has child gateways, or if the round is full. Empty at the coordinator.
        about: in the answer to a `result_request`, the first 8 bytes of the id of the update in question.
    """

    rounds: Annotated[tuple[RoundResult, ...], Length(0, KEPT_ROUNDS)] = ()
    closed: Annotated[bytes, Length(0, _SHORT_ID_BYTES)] = b""
    about: Annotated[bytes, Length(0, _SHORT_ID_BYTES)] = b""

    def of(self, plan: bytes) -> RoundResult | None:
        """Return the result of the round with this plan hash."""
        return next((result for result in self.rounds if result.plan == short_id(plan)), None)

    def for_devices(self) -> Results:
        """Return these results without the lists of abridged rounds, which only child gateways need."""
        return replace(
            self, rounds=tuple(replace(result, left_out={}) if result.abridged else result for result in self.rounds)
        )


def result_request(message_id: bytes) -> bytes:
    """Return the frame with which a device asks for the results that concern one of its updates."""
    return _REQUEST_MAGIC + short_id(message_id)


def parse_result_request(frame: bytes) -> bytes:
    """Return the short id in a `result_request`; empty if the frame is not one."""
    return (
        frame[len(_REQUEST_MAGIC) :]
        if frame.startswith(_REQUEST_MAGIC) and len(frame) == len(_REQUEST_MAGIC) + _SHORT_ID_BYTES
        else b""
    )


def latest(rounds: Iterable[RoundResult], *, size: int = limits.MAX_RESULTS_BYTES) -> Results:
    """Return the latest of these results, as many as ``size`` bytes hold."""
    results = Results(rounds=tuple(rounds)[-KEPT_ROUNDS:])
    while len(codec.encode(results)) > size:
        results = Results(rounds=results.rounds[1:])
    return results
