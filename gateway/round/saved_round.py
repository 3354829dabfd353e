"""The record of a round that the journal stores, and from which a gateway resumes after a crash."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from fleetfed.gateway import events as ev
from fleetfed.gateway.events import UpdateNorm
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import claimed_site
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import Digest, MessageId, parse_header
from fleetfed.shared.wire.messages import Plan, Proposal
from fleetfed.shared.wire.selection import is_invited
from fleetfed.shared.wire.topics import CLOUD_SITE

_MAX_REASONS_PER_PROPOSAL: Final = 64


class RoundState(StrEnum):
    """State of the gateway's part of a round.

    A round *closes* when it stops accepting updates, which leads to `PROPOSED`. `CLOSED` comes last: nothing is left
    to send.
    """

    OPEN = "open"
    PROPOSED = "proposed"
    COMMITTED = "committed"
    REVEALED = "revealed"
    CLOSED = "closed"


@dataclass(frozen=True, slots=True)
class AcceptedUpdate:
    """An accepted update in the journal.

    Attributes:
        message_id, header: identify the message.
        serial, owner: the serial number and owner in the device's certificate.
        size: bytes of the message.
        length: the update's norm, for the comparison with other updates; None if the mode hides it.
    """

    message_id: MessageId
    header: Digest
    serial: int
    size: int
    owner: str = ""
    length: UpdateNorm | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class ChildContribution:
    """Proposal and reveal of a gateway below, without their sums.

    Attributes:
        members: the site of each proposed update, by message id.
        left_out: the sites that the reveal lacks, each with the gateway whose sum was missing.
    """

    proposal: MessageId
    members: dict[MessageId, str]
    declined: dict[str, int] = field(default_factory=dict)
    rejected: dict[str, int] = field(default_factory=dict)
    reveal: MessageId | None = None
    left_out: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class SentMessage:
    """A message of this gateway that was stored, and is sent until it is answered."""

    message_id: MessageId
    header: Digest


@dataclass(slots=True, kw_only=True)
class SavedRound:
    """The durable state of a round, from which `RoundMachine` continues after a crash.

    Attributes:
        quarantined: devices on the plan's quarantine list.
        devices, gateways: members that the round waited for when it opened. After a power cut, the site's broker may
            have lost their presence, and they may start later than the gateway.
        level: the gateway's height in the tree before a restart; 0 for a new round.
        void: accepted updates that were withdrawn before the proposal, and why.
        aborted: why the gateway rejected the commit, and aborted the round; empty if it did not.
        done: whether the tier above needs nothing more, or the gateway has given up on it.
    """

    plan: Plan
    hash: Digest
    quarantined: frozenset[str] = frozenset()
    devices: frozenset[str] = frozenset()
    gateways: frozenset[str] = frozenset()
    level: int = 0
    accepted: dict[str, AcceptedUpdate] = field(default_factory=dict)
    declined: dict[str, str] = field(default_factory=dict)
    void: dict[MessageId, str] = field(default_factory=dict)
    children: dict[str, ChildContribution] = field(default_factory=dict)
    proposal: SentMessage | None = None
    commit: ev.CommitArrived | None = None
    reveal: MessageId | None = None
    aborted: str = ""
    done: bool = False

    def invites(self, device: str) -> bool:
        """Return whether the plan selects a device, and has not quarantined it."""
        return is_invited(self.hash, device, self.plan.eligibility, self.quarantined)

    def tallies(self, rejected: Counter[str]) -> tuple[dict[str, int], dict[str, int]]:
        """Count declines and rejections of the whole subtree by reason; ``rejected`` counts this site's own."""
        declined: Counter[str] = Counter(reason for name, reason in self.declined.items() if name not in self.accepted)
        total = Counter(rejected)
        for child in self.children.values():
            declined.update(child.declined)
            total.update(child.rejected)
        return _cap_counts(declined), _cap_counts(total)

    def own_part(self) -> tuple[MessageId, ...]:
        """Return the sorted message ids of this site's updates in the sum.

        Before the commit, these are all accepted updates. After it, they are the committed ones.
        """
        commit = self.commit
        local_ids = (update.message_id for update in self.accepted.values())
        return tuple(sorted(message_id for message_id in local_ids if commit is None or message_id in commit.members))

    def child_part(self, gateway: str) -> Counter[str]:
        """Return the number of committed updates that a gateway below proposed, by site."""
        commit = self.commit
        child = self.children.get(gateway)
        if commit is None or child is None:
            return Counter()
        return Counter(site for message_id, site in child.members.items() if message_id in commit.members)

    def missing_children(self) -> set[str]:
        """Return the gateways below that have committed updates, and whose reveals have not arrived."""
        return {name for name, child in self.children.items() if child.reveal is None and self.child_part(name)}

    def sums_below(self) -> tuple[int, dict[str, str]]:
        """Return the number of contributors in the sums from below, and the sites that these sums lack."""
        count = 0
        left_out: dict[str, str] = {}
        for name, child in sorted(self.children.items()):
            part = self.child_part(name)
            lacking = dict.fromkeys(sorted(part), name) if child.reveal is None else child.left_out
            count += part.total() - sum(part[site] for site in lacking)
            left_out |= lacking
        return count, left_out

    def state(self) -> RoundState:
        """Return the state that follows from what is stored."""
        if self.done:
            return RoundState.CLOSED
        if self.reveal:
            return RoundState.REVEALED
        if self.commit:
            return RoundState.COMMITTED
        return RoundState.PROPOSED if self.proposal else RoundState.OPEN


def proposed_members(proposal: Proposal) -> dict[MessageId, str]:
    """Return the site that each header of a proposal claims, by message id. Only the coordinator verifies the claims.

    Raises:
        RemoteProtocolError: a header is malformed, or two have the same message id.
    """
    members = {}
    for header in map(parse_header, proposal.headers):
        # The commit names updates by id alone, so a second header would hide which site was committed.
        if header.fields.message_id in members:
            raise RemoteProtocolError(RejectReason.CONFLICT, "two of its updates have the same message ID")
        site = claimed_site(header.certificate) or CLOUD_SITE
        members[header.fields.message_id] = site[: limits.MAX_ID_CHARACTERS]
    return members


def _cap_counts(counts: Counter[str]) -> dict[str, int]:
    """Clamp the counts to what a proposal can hold, since child gateways may report any number."""
    return {
        label: min(count, limits.MAX_REPORTED_COUNT)
        for label, count in counts.most_common(_MAX_REASONS_PER_PROPOSAL)
        if count > 0
    }
