"""Add the coordinator's DP noise to a round's sum before anything else uses it."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

from fleetfed.cloud_coordinator.coordinator.config import ClipConfig
from fleetfed.cloud_coordinator.coordinator.privacy import matrix
from fleetfed.cloud_coordinator.coordinator.privacy.config import PrivacyConfig, next_norm
from fleetfed.cloud_coordinator.coordinator.privacy.matrix import MatrixState, Vector
from fleetfed.cloud_coordinator.coordinator.training.clips import ClipState
from fleetfed.cloud_coordinator.coordinator.training.step import ExactSums, UsableSum
from fleetfed.shared.aggregate.accumulator import PartialSum, check_partial
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.counts import Counts
from fleetfed.shared.privacy import mechanism
from fleetfed.shared.privacy.mechanism import coordinator_sigma
from fleetfed.shared.secure.kdf import Label, derive
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.privacy import Mechanism, Privacy


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Noise:
    """The source of one round's noise. None of it is ever logged or published.

    Attributes:
        key: 32 unpredictable bytes, stored with the round before it opens and destroyed when it is over. The noise is
            derived from it and the sum (`mechanism.key_for`), so a step recomputed after a crash adds the same noise.
        round: Its number.
        state: The noise of the rounds before, with `Mechanism.MATRIX`.
        mechanism: Name of the mechanism's parameters and of the plans' signer. A state with another name is ignored.
    """

    key: bytes = field(repr=False)
    round: int
    state: MatrixState | None = field(default=None, repr=False)
    mechanism: str = ""


class PrivateSums(ExactSums):
    """The sums of DP rounds, which are used only after all noise is added.

    Args:
        config: The configuration of the rounds.
        noise: The noise of this round.
    """

    def __init__(self, config: PrivacyConfig, noise: Noise) -> None:
        self._config = config
        self.noise = noise

    def read(self, total: PartialSum, plan: Plan) -> UsableSum:
        """Return a round's sum with the coordinator's noise."""
        assert plan.privacy is not None
        usable = add_coordinator_noise(total, plan.privacy, self.noise)
        if plan.counts is None:
            return usable
        values = usable.values[-plan.counts.size :].astype(np.float64)
        counts = Counts(plan.counts, values, total.count, mechanism.total_sigma(plan.privacy, total.count))
        return replace(usable, meta=replace(usable.meta, counts=counts))

    def next_clips(self, clips: ClipState, meta: MetaSum, plan: Plan, config: ClipConfig, card: ModelCard) -> ClipState:
        """Return the clips with the norm that replaces them, because clips would leak more than the budget covers."""
        return replace(clips, norm=next_norm(plan, meta, self._config))


def add_coordinator_noise(total: PartialSum, privacy: Privacy, noise: Noise) -> UsableSum:
    """Return a round's sum with the coordinator's noise, where the mechanism has any.

    Args:
        total: The sum over all contributors, with any noise from gateways and devices.
        privacy: The DP parameters of the plan.
        noise: The noise of the round.

    Raises:
        RemoteProtocolError: The sum is impossible.
    """
    meta, values = check_partial(total), total.values()
    sigma, said = coordinator_sigma(privacy)
    # The key depends on the decoded sum, which a restart computes again, and on the devices' reports of their clips.
    beyond = total.words[total.ring.layout.value_words :]
    noise = replace(noise, key=mechanism.key_for(noise.key, beyond.tobytes(), values.data.cast("B")))
    if meta.beyond is not None:
        # Each device reports +1 or -1, so one device changes the sum by two.
        shift = mechanism.gaussian_flag(said, noise.key)
        meta = replace(meta, beyond=meta.beyond + shift / (2 * meta.count))
    if privacy.mechanism is Mechanism.MATRIX:
        correlated, state = _correlated(values.size, sigma, privacy.band, noise)
        return UsableSum(
            values=matrix.add_noise(values.astype(np.int64), correlated, sigma=sigma), meta=meta, state=state
        )
    if sigma:
        values = values + mechanism.gaussian(values.size, sigma, noise.key)
    return UsableSum(values=values, meta=meta)


def _correlated(dimension: int, sigma: float, band: int, noise: Noise) -> tuple[Vector, MatrixState]:
    """Return the round's noise and the state after it.

    Devices count rounds by their numbers, so each number is a row of the matrix, even for an aborted round, whose noise
    is drawn but never published. After a gap as long as the band no earlier noise is left to cancel, and a matrix that
    starts again costs no device more than one that continues.
    """
    state = noise.state
    history: tuple[Vector, ...] = ()
    if state is not None and state.mechanism == noise.mechanism and 0 < noise.round - state.round < band:
        history = state.history
        for missed in range(state.round + 1, noise.round):
            key = derive(noise.key, Label.NOISE, b"missed" + missed.to_bytes(8, "little"))
            row = matrix.next_noise(history, dimension=dimension, sigma=sigma, band=band, key=key)
            history = (row, *history)[: band - 1]
    drawn = matrix.next_noise(history, dimension=dimension, sigma=sigma, band=band, key=noise.key)
    after = MatrixState(mechanism=noise.mechanism, round=noise.round, history=(drawn, *history)[: band - 1])
    return drawn, after
