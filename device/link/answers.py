"""Sign, persist and send the device's answers to plans: updates and declines."""

from __future__ import annotations

import os
from collections.abc import Callable

from fleetfed.device import update
from fleetfed.device.link.sender import Sender
from fleetfed.device.link.uploader import Uploader
from fleetfed.device.modes.disclosure import Disclosure
from fleetfed.device.round.events import SignDecline, SignUpdate
from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.sequence import SequenceFile
from fleetfed.shared.wire.results import result_request
from fleetfed.shared.wire.topics import Verb
from fleetfed.shared.wire.update import Usage


class Answers:
    """Signs, stores and sends updates and declines.

    Args:
        identity: The identity to sign with.
        store: Keeps each answer before it is sent.
        sender: Publishes declines and requests.
        uploader: Publishes updates.
        clock: The fleet's time, in unix milliseconds.
    """

    def __init__(
        self, identity: Identity, store: DeviceStore, sender: Sender, uploader: Uploader, clock: Callable[[], int]
    ) -> None:
        self._store = store
        self._sender = sender
        self._uploader = uploader
        self._clock = clock
        self._sequence = SequenceFile(store.directory / "sequence")
        self.sign_as(identity)

    def sign_as(self, identity: Identity) -> None:
        """Sign future answers with this identity. Stored answers keep their old certificate."""
        self._signer = identity.signer(sequence=self._sequence, randomness=os.urandom)

    def sign_update(self, instruction: SignUpdate, *, usage: Usage | None, allowed: Disclosure) -> Answer:
        """Sign an update and make it durable. The arguments are those of `update.sign`."""
        message = update.sign(
            instruction, signer=self._signer, now=self._clock(), hedge=self._store.hedge, usage=usage, allowed=allowed
        )
        answer = update.pending_answer(message, AnswerKind.UPDATE, instruction.plan)
        self._store.store_answer(answer, message.header.encode(), message.body)
        return answer

    def sign_decline(self, instruction: SignDecline, *, allowed: Disclosure) -> Answer:
        """Sign a decline that reveals no more than ``allowed``, and make it durable."""
        message = update.sign_decline(
            instruction.plan,
            instruction.reason,
            instruction.detail,
            signer=self._signer,
            now=self._clock(),
            allowed=allowed,
        )
        answer = update.pending_answer(message, AnswerKind.DECLINE, instruction.plan, reason=str(instruction.reason))
        self._store.store_answer(answer, message.header.encode(), message.body)
        return answer

    def send(self, answer: Answer) -> None:
        """Publish a stored answer."""
        if answer.kind is AnswerKind.UPDATE:
            self._uploader.send_update(answer.message_id, self._store.message(answer))
        else:
            self._sender.send(Verb.DECLINE, self._store.message(answer))

    def resume(self, answer: Answer, *, start: int) -> None:
        """Publish a stored update from the byte ``start`` on."""
        self._uploader.resume(answer.message_id, self._store.message(answer), start=start)

    def abandon(self, message_id: bytes) -> None:
        """Stop publishing an update."""
        self._uploader.abandon(message_id)

    def ask_for_receipt(self, answer: Answer) -> None:
        """Ask the gateway whether it has accepted an update. Do nothing if the update is no longer on disk."""
        if self._store.has_message(answer):
            pending = answer.outcome is AnswerOutcome.PENDING
            self._uploader.ask(answer.message_id, self._store.message(answer), pending=pending)

    def ask_for_result(self, answer: Answer) -> None:
        """Ask the gateway whether a model version includes an accepted update."""
        self._sender.send(Verb.UPDATE, result_request(answer.message_id))
