"""Covers the server optimizers."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.training.optimizers import ServerOptimizer
from fleetfed.shared.errors import ConfigError, StorageError

ALL = list(OptimizerName)


def make(name: OptimizerName, dimension: int = 5, **settings: Any) -> ServerOptimizer:
    return ServerOptimizer(name, OptimizerConfig(**settings), dimension)


def means(rounds: int = 6, dimension: int = 5) -> list[np.ndarray]:
    rng = np.random.default_rng(1)
    return [rng.standard_normal(dimension) * 0.01 for _ in range(rounds)]


def by_hand(name: OptimizerName, lr: float, b1: float, b2: float, tau: float, deltas: list[float]) -> list[float]:
    """One coordinate in plain Python, written from algorithm 2 of the paper."""
    m, v, steps = 0.0, tau**2, []
    for d in deltas:
        if name is OptimizerName.FEDAVG:
            steps.append(lr * d)
            continue
        if name is OptimizerName.MOMENTUM:
            m = b1 * m + d
            steps.append(lr * m)
            continue
        m = b1 * m + (1 - b1) * d
        if name is OptimizerName.ADAM:
            v = b2 * v + (1 - b2) * d**2
        elif name is OptimizerName.ADAGRAD:
            v = v + d**2
        elif v > d**2:
            v = v - (1 - b2) * d**2
        elif v < d**2:
            v = v + (1 - b2) * d**2
        steps.append(lr * m / (math.sqrt(v) + tau))
    return steps


@pytest.mark.parametrize("name", [name for name in ALL if name is not OptimizerName.NESTEROV])
def test_steps_follow_the_papers_algorithms(name: OptimizerName) -> None:
    optimizer = make(name, learning_rate=0.3, beta1=0.8, beta2=0.95, tau=0.005)
    got = np.array([optimizer.step(mean) for mean in means()])
    for i in range(5):
        wanted = by_hand(name, 0.3, 0.8, 0.95, 0.005, [float(mean[i]) for mean in means()])
        assert got[:, i] == pytest.approx(wanted, rel=1e-12)


def nesterov_steps(deltas: list[float], **settings: Any) -> list[float]:
    optimizer = make(OptimizerName.NESTEROV, 1, **settings)
    return [optimizer.step(np.array([delta], np.float64)).item() for delta in deltas]


def test_nesterov_accelerates_while_rounds_agree_and_restarts_when_one_does_not() -> None:
    # The velocities are 1, 1, 1.25 and 1.5, and the coefficients 0, 1/4, 2/5 and 1/2.
    assert nesterov_steps([1, 1, 1, 1, -2, -2]) == pytest.approx([1, 1.25, 1.5, 1.75, -2, -2.5])


@pytest.mark.parametrize("beta1", [0.5, 0.9])
def test_nesterovs_coefficient_rises_no_higher_than_beta1(beta1: float) -> None:
    assert nesterov_steps([1] * 300, beta1=beta1, learning_rate=2.0)[-1] == pytest.approx(2 / (1 - beta1))


def test_nesterov_decides_its_restart_by_the_whole_vector() -> None:
    optimizer = make(OptimizerName.NESTEROV, 2)
    optimizer.step(np.array([2.0, 1.0]))
    assert optimizer.step(np.array([1.0, -1.0])).tolist() == [1.25, -1.25]
    assert optimizer.step(np.array([1.0, 1.0])).tolist() == [1.0, 1.0], "a mean at a right angle restarts it"


def test_nesterov_converges_at_a_rate_at_which_momentum_without_restarts_diverges() -> None:
    # Each round overshoots the minimum at 0 by 80 %.
    optimizer = make(OptimizerName.NESTEROV, 1)
    restarted = np.ones(1)
    unrestarted, velocity = 1.0, 0.0
    for k in range(40):
        restarted = restarted + optimizer.step(-1.8 * restarted)
        velocity = min(0.9, max(k - 1, 0) / (k + 2)) * velocity - 1.8 * unrestarted
        unrestarted += -1.8 * unrestarted + min(0.9, k / (k + 3)) * velocity
    assert abs(restarted.item()) < 0.001
    assert abs(unrestarted) > 1000


def test_fedavg_at_rate_one_is_the_mean_itself() -> None:
    mean = means()[0]
    assert make(OptimizerName.FEDAVG).step(mean).tobytes() == mean.tobytes()


@pytest.mark.parametrize("name", ALL)
def test_a_restored_optimizer_continues_bit_for_bit(name: OptimizerName) -> None:
    first, second = make(name), make(name)
    agreeing = [mean + 0.02 for mean in means()]
    for mean in agreeing[:3]:
        first.step(mean)
    second.restore(first.state())
    assert second.state() == first.state()
    for mean in agreeing[3:]:
        assert first.step(mean).tobytes() == second.step(mean).tobytes()


@pytest.mark.parametrize("name", ALL)
def test_a_foreign_or_corrupt_state_is_rejected_and_changes_nothing(name: OptimizerName) -> None:
    optimizer = make(name)
    optimizer.step(means()[0])
    before = optimizer.state()
    other = make(next(n for n in ALL if n is not name))
    other.step(means()[0])
    bad = [b"", before[:-1], before + b"\0", make(name, 6).state(), other.state(), b"X" + before[1:]]
    if name is not OptimizerName.FEDAVG:
        bad.append(before[:-8] + np.array([np.nan]).tobytes())
    for state in bad:
        with pytest.raises(StorageError):
            optimizer.restore(state)
        assert optimizer.state() == before


@pytest.mark.parametrize("name", ALL)
def test_a_bad_mean_is_rejected_and_changes_nothing(name: OptimizerName) -> None:
    optimizer = make(name)
    optimizer.step(means()[0])
    before = optimizer.state()
    wrong: list[Any] = [np.zeros(4), np.zeros(5, dtype=np.float32), np.array([0, 0, np.nan, 0, 0]), np.full(5, np.inf)]
    for bad in wrong:
        with pytest.raises(ValueError):
            optimizer.step(bad)
        assert optimizer.state() == before


@pytest.mark.parametrize("name", ALL)
def test_step_neither_mutates_its_input_nor_aliases_optimizer_state(name: OptimizerName) -> None:
    optimizer, mean = make(name), means()[0]
    copy = mean.copy()
    step = optimizer.step(mean)
    state = optimizer.state()
    step += 1
    assert mean.tobytes() == copy.tobytes()
    assert optimizer.state() == state


@pytest.mark.parametrize("name", ALL)
def test_every_optimizer_minimizes_an_ill_conditioned_quadratic(name: OptimizerName) -> None:
    # The steps of Adagrad shrink with the root of their number.
    rate = {OptimizerName.FEDAVG: 1.0, OptimizerName.MOMENTUM: 0.1, OptimizerName.ADAGRAD: 0.5}.get(name, 0.05)
    optimizer = make(name, 3, learning_rate=rate)
    curvature, x = np.array([1.0, 0.3, 0.1]), np.array([3.0, -2.0, 1.0])
    start = float((curvature * x * x).sum())
    for _ in range(200):
        x = x + optimizer.step(-0.5 * curvature * x)
    assert float((curvature * x * x).sum()) < 0.01 * start


@pytest.mark.parametrize(
    "bad",
    [
        {"learning_rate": 0.0},
        {"learning_rate": math.nan},
        {"beta1": 1.0},
        {"beta2": -0.1},
        {"tau": 0.0},
        {"tau": math.inf},
    ],
)
def test_a_wrong_setting_is_a_configuration_error(bad: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        OptimizerConfig(**bad)  # type: ignore[arg-type]
