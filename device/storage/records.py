"""The records that a device keeps on disk: its models, and its answers to plans."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Bytes16, Bytes32, Count, Millis, Positive
from fleetfed.shared.wire.messages import Release


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldModel:
    """A model file on disk, whose hash was checked.

    Attributes:
        version: the version number in its manifest.
        sha256: the file's hash.
        card: digest of the model card, which is also the name of the card's file.
    """

    version: Positive
    sha256: Bytes32
    card: Bytes32


class AnswerOutcome(StrEnum):
    """The state of an answer."""

    PENDING = "pending"
    """It is durable and has no receipt yet."""
    ACCEPTED = "accepted"
    """The gateway has it on disk; `Answer.version` is the model version that includes the update."""
    REJECTED = "rejected"
    """The gateway rejected it."""
    UNANSWERED = "unanswered"
    """The round ended without a receipt."""
    VOID = "void"
    """The gateway accepted it, but no model version includes it."""


class AnswerKind(StrEnum):
    """The kinds of answers to a plan."""

    UPDATE = "update"
    DECLINE = "decline"


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The record of the device's one answer to a plan.

    Attributes:
        round: number of the round.
        plan: header hash of the round's plan.
        kind: an update or a decline.
        message_id: id of the signed message.
        header: header hash of the signed message.
        expires: the latest time at which the round ends.
        size: bytes of the signed message.
        outcome: the state of the answer.
        reason: why the device declined, why the update was rejected or is not counted, or why its result will never be
            known; empty otherwise.
        signer: key of the coordinator that signed the plan; empty if it is not known.
        version: the model version that includes the update; 0 until that is known.
    """

    round: Positive
    plan: Bytes32
    kind: AnswerKind
    message_id: Bytes16
    header: Bytes32
    expires: Millis
    size: Count
    outcome: AnswerOutcome = AnswerOutcome.PENDING
    reason: Annotated[str, Length(0, 100)] = ""
    signer: Annotated[bytes, Length(0, 16)] = b""
    version: Count = 0

    @property
    def undecided(self) -> bool:
        """Whether this is an update whose result the gateway may still publish."""
        is_open = self.outcome is AnswerOutcome.UNANSWERED or (
            self.outcome is AnswerOutcome.ACCEPTED and not self.version
        )
        return self.kind is AnswerKind.UPDATE and is_open and not self.reason


@dataclass(frozen=True, slots=True, kw_only=True)
class DurableState:
    """The durable state at startup.

    Attributes:
        models: the models on disk, latest first.
        answer: the latest answer in any state.
        undecided: older updates whose results are not known.
        spending: the device's privacy spending in its fleet.
    """

    models: tuple[HeldModel, ...] = ()
    answer: Answer | None = None
    undecided: tuple[Answer, ...] = ()
    spending: PrivacySpending = field(default_factory=PrivacySpending)


def model_of(release: Release) -> HeldModel:
    """Return the `HeldModel` that identifies a release's file in the store."""
    return HeldModel(version=release.version, sha256=release.sha256, card=release.card.digest)
