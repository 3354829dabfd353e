"""Define what a round's mode decides on a device. No code outside this package depends on the mode.

A plan makes two independent choices: who can read an update (`SecrecyRules`), and whether noise limits what updates
reveal about the device (`PrivacyRules`). No method has a default, so a mode cannot fall back to plain behavior.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from fleetfed.device.storage.ledger import NO_SPENDING, PrivacySpending
from fleetfed.device.training.trainer import Trained
from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.aggregate.lanes import Values, Words
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.round_scheme import Scheme
from fleetfed.shared.trust.policy import PrivacyFloor
from fleetfed.shared.trust.signer import SignedMessage, Signer
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import DeclineReason
from fleetfed.shared.wire.update import UpdateExtension


@dataclass(frozen=True, slots=True, kw_only=True)
class QuantizedUpdate:
    """An update as integers on the plan's grid.

    Attributes:
        values: the quantized values, which `aggregate.lanes` packs.
        meta: the meta words, which hold the device's reports.
        limit: the largest absolute value.
        weight: weight of the update in the mean.
        clipped: fraction of the delta's elements beyond their clip. Under differential privacy, 1 if the whole delta
            was clipped, else 0.
    """

    values: Values
    meta: Words
    limit: int
    weight: int
    clipped: float


class SecrecyRules(ABC):
    """Decides who can read an update.

    Attributes:
        code: the mode's code in the header of an update.
        is_masked: whether others see the update only as part of a cohort's sum.
    """

    code: int
    is_masked: bool

    @abstractmethod
    def check_keys(self) -> None:
        """Check the keys that the plan names.

        Raises:
            RemoteProtocolError: a key is not valid.
        """

    @abstractmethod
    def gateway_key(self, cosigned: bytes | None) -> bytes | None:
        """Return the gateway's key for the round, empty if none is needed; None while the plan must wait for it.

        Args:
            cosigned: the key in the gateway's valid cosignature of the plan; None if there is none yet.
        """

    @abstractmethod
    def pack(self, quantized: QuantizedUpdate, ring: Ring) -> bytes | Words:
        """Return the body of an update, ready for `sign`."""

    @abstractmethod
    def sign(
        self,
        body: bytes | Words,
        extension: UpdateExtension,
        signer: Signer,
        *,
        now: Milliseconds,
        lifetime: Milliseconds,
        gateway_key: bytes,
        hedge: Callable[[], bytes],
    ) -> SignedMessage:
        """Sign an update, as `fleetfed.device.update.sign` describes it."""


class PrivacyRules(ABC):
    """Limits what updates reveal about the device.

    Attributes:
        has_noise: whether noise covers everything that an update reveals.
        trusts_coordinator: whether the coordinator sees sums without noise.
    """

    has_noise: bool
    trusts_coordinator: bool

    @abstractmethod
    def check(self) -> None:
        """Reject a plan whose settings cannot give the differential privacy that it promises.

        Raises:
            RemoteProtocolError: `WRONG_SHAPE`.
        """

    @abstractmethod
    def rejection(
        self,
        spending: PrivacySpending,
        plan_hash: Digest,
        floor: PrivacyFloor | None,
        others: PrivacySpending = NO_SPENDING,
    ) -> tuple[DeclineReason, str] | None:
        """Return why the device's privacy spending forbids the plan, with a human-readable detail; None if it does not.

        Args:
            spending: the device's privacy spending.
            plan_hash: header hash of the plan.
            floor: the policy's bounds, which apply where they are stricter than the plan's.
            others: the spending in the fleet's other tasks, which counts toward the policy's bounds.
        """

    @abstractmethod
    def allow(self, spending: PrivacySpending, floor: PrivacyFloor | None) -> PrivacySpending:
        """Return the spending with the number of participations that the accepted plan allows."""

    @abstractmethod
    def debit(
        self, spending: PrivacySpending, plan_hash: Digest, floor: PrivacyFloor | None, signer: bytes
    ) -> PrivacySpending | None:
        """Return the spending after one more participation; None if the plan is free. Call `rejection` first.

        Args:
            spending, plan_hash, floor: as for `rejection`.
            signer: key of the coordinator that signed the plan.
        """

    @abstractmethod
    def quantize(self, trained: Trained, scheme: Scheme, *, rng: np.random.Generator) -> QuantizedUpdate:
        """Quantize the result of a training, as `fleetfed.device.update.prepare` describes it."""
