"""Send receipts, rejections and commits to gateways."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import MessageReference
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.messages import Receipt
from fleetfed.shared.wire.topics import MemberKind, Verb

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class Responder:
    """The sender of the coordinator's answers to proposals and reveals."""

    context: Context
    machine: CoordinatorMachine

    def reject(self, message: MessageReference, reason: RejectReason, detail: str = "") -> None:
        """Count a rejected message and send its sender a negative receipt."""
        self.context.rejected.add(reason)
        about = {"gateway": message.gateway, "reason": str(reason), "round": self.machine.last_round}
        _log.warning("%s: message rejected: %s: %s", message.gateway, reason, detail, extra=about)
        self.send_receipt(message, reason=reason, detail=detail[:2000])

    def send_receipt(
        self, message: MessageReference, *, reason: RejectReason | None = None, detail: str = "", held: int = 0
    ) -> None:
        """Sign and send a receipt that need not survive a crash."""
        receipt = Receipt(message_id=message.message_id, header=message.header, reason=reason, detail=detail, held=held)
        signed = self.context.signer.sign(MessageKind.RECEIPT, receipt, now=self.context.clock())
        self.context.outbox.send_to(MemberKind.GATEWAY, message.gateway, Verb.RECEIPT, signed.encode())

    def resend_commit(self, record: ExchangeRecord) -> None:
        """Send a stored commit to its gateway."""
        header = parse_header(record.commit)
        for frame in split(header.fields.message_id, record.commit, chunk=self.context.config.broker.chunk):
            self.context.outbox.send_to(MemberKind.GATEWAY, record.gateway, Verb.COMMIT, frame)

    def resend_open_commit(self, gateway: str) -> None:
        """Resend the open round's commit to a ready gateway, which may have missed it or lost its journal."""
        round_ = self.machine.round
        record = None if round_ is None else self.context.store.exchange(round_.number, gateway)
        if record is not None and record.reveal_header is None:
            self.resend_commit(record)

    def resend_receipt(self, record: ExchangeRecord) -> None:
        """Send the stored receipt of a reveal."""
        if record.receipt is not None:
            self.context.outbox.send_to(MemberKind.GATEWAY, record.gateway, Verb.RECEIPT, record.receipt)
