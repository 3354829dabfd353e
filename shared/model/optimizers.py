"""Local optimizers, expressed as coefficients for the single update rule in a model file.

Per tensor, with the gradient ``g``, the weights ``w``, their values ``anchor`` before training, and two slots::

    g      <- g + mu * (w - anchor)
    g      <- g * min(1, clip / norm(g))
    first  <- first * keep + g * take
    second <- second * keep2 + g * g * take2                 all but SGD
    move   <- first * rate + g * fresh
    move   <- move / (sqrt(second + floor2) + floor)         all but SGD
    w      <- w * (1 - decay) - move

`step_constants` computes the constants so that the rules are Keras's, with their defaults and bias corrections. The
slots may hold anything before the first step, which multiplies them by 0.
"""

from __future__ import annotations

import math
import operator
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]

DROPOUT_NOISE_PERIOD_STEPS: Final = 4091
"""Dropout's noise repeats with this period. It is a prime, small enough that the file's float32 products stay exact.
"""

MOVING_STATISTIC_MOMENTUM: Final = 0.9
"""Every moving statistic uses ``moving <- moving * 0.9 + batch * 0.1``, regardless of its Keras layer's setting. A
device takes few steps in a round, so `estimate_statistic` then removes what remains of the initial value."""

COMMON_CONSTANT_NAMES: Final = ("mu", "step", "rate", "fresh", "decay", "keep", "take")
ADAM_CONSTANT_NAMES: Final = ("keep2", "take2", "floor2", "floor")
"""The constants that both training signatures take, and those that only ``train_adam`` takes. See `step_constants`."""

_NADAM_DECAY: Final = 0.96
# Nadam's momentum is beta1 times a factor that grows toward 1. The factor's running products converge within 1,000
# steps.
_NADAM_FACTOR_PRODUCTS: Final = tuple(
    accumulate((1 - 0.5 * _NADAM_DECAY**t for t in range(1, 1000)), operator.mul, initial=1.0)
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _CommonSettings:
    """Settings that every optimizer has.

    Attributes:
        weight_decay: the fraction of each weight that a step subtracts, in units of the learning rate.
        clip_norm: the maximum norm of a tensor's gradient. Larger gradients are clipped. 0 for no limit.
        proximal: FedProx's mu: adds ``mu * (w - anchor)`` to the gradient.
        live_statistics: whether batch normalization uses and learns the statistics of each batch. Otherwise, the stored
            statistics do not change.
        noise: the seed of dropout's noise. A different seed gives different masks.
    """

    weight_decay: float = 0.0
    clip_norm: float = 0.0
    proximal: float = 0.0
    live_statistics: bool = True
    noise: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Sgd(_CommonSettings):
    """Stochastic gradient descent: ``v = momentum * v - lr * g; w += v``.

    Attributes:
        lr: learning rate.
        momentum: 0 is plain descent.
        nesterov: whether to look ahead: ``w += momentum * v - lr * g``.
        corrected: whether the slot holds a constant that is added to every gradient (SCAFFOLD), instead of a velocity.
    """

    lr: float = 0.01
    momentum: float = 0.0
    nesterov: bool = False
    corrected: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Adam(_CommonSettings):
    """Adam, with epsilon outside the square root. ``weight_decay`` makes it AdamW, and ``nesterov`` makes it Nadam.

    Attributes:
        lr: learning rate.
        beta1: decay of the mean.
        beta2: decay of the mean square.
        epsilon: added to the root of the mean square.
        nesterov: whether to look ahead, which is Nadam.
    """

    lr: float = 0.001
    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-7
    nesterov: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RmsProp(_CommonSettings):
    """RMSprop, with epsilon under the square root as in Keras. It has no momentum, and is not centered.

    Attributes:
        lr: learning rate.
        rho: decay of the mean square.
        epsilon: added to the mean square.
    """

    lr: float = 0.001
    rho: float = 0.9
    epsilon: float = 1e-7


Optimizer = Sgd | Adam | RmsProp


def training_signature(optimizer: Optimizer) -> str:
    """Name the model file's signature that trains with this optimizer."""
    return "train_sgd" if isinstance(optimizer, Sgd) else "train_adam"


def step_constants(optimizer: Optimizer, step: int) -> dict[str, np.float32]:
    """Return the constants that the file's update rule needs for one step.

    Args:
        optimizer: rule and settings.
        step: the number of steps taken so far. At 0, the previous content of the slots is ignored.

    Returns:
        Every number that `training_signature` may take, by name; a file without batch normalization has no ``live``,
        and one that cannot clip has no ``clip``.
    """
    match optimizer:
        case Sgd():
            values = _sgd(optimizer, step)
        case Adam():
            values = _adam(optimizer, step)
        case RmsProp():
            values = _rmsprop(optimizer, step)
    values |= {
        "decay": optimizer.lr * optimizer.weight_decay,
        "clip": optimizer.clip_norm or float(np.finfo(np.float32).max),
        "mu": optimizer.proximal,
        "step": (optimizer.noise + step) % DROPOUT_NOISE_PERIOD_STEPS,
        "live": optimizer.live_statistics,
    }
    return {name: np.float32(value) for name, value in values.items()}


def estimate_statistic(start: Floats, moved: Floats, steps: int) -> Floats:
    """Return the mean of a moving statistic's inputs over this many steps, weighted toward the last ones.

    Args:
        start, moved: the statistic's values before and after the steps, in the same shape.
        steps: the number of steps, at least 1.
    """
    return start + (moved - start) / np.float32(1 - MOVING_STATISTIC_MOMENTUM**steps)


def _sgd(rule: Sgd, step: int) -> dict[str, float]:
    if rule.corrected:
        return {"keep": 1.0, "take": 0.0, "rate": rule.lr, "fresh": rule.lr}
    keep = rule.momentum if step else 0.0
    # The velocity in the slot includes the learning rate, so a new rate affects only new gradients.
    if rule.nesterov:
        return {"keep": keep, "take": rule.lr, "rate": rule.momentum, "fresh": rule.lr}
    return {"keep": keep, "take": rule.lr, "rate": 1.0, "fresh": 0.0}


def _adam(rule: Adam, step: int) -> dict[str, float]:
    t = step + 1
    # The bias correction of the mean square, moved to the numerator.
    root = math.sqrt(1 - rule.beta2**t)
    rate = root / (1 - rule.beta1**t)
    fresh = 0.0
    floor = rule.epsilon
    if rule.nesterov:
        current_momentum, next_momentum = (rule.beta1 * (1 - 0.5 * _NADAM_DECAY**i) for i in (t, t + 1))
        product = rule.beta1**t * _NADAM_FACTOR_PRODUCTS[min(t, len(_NADAM_FACTOR_PRODUCTS) - 1)]
        rate = next_momentum * root / (1 - product * next_momentum)
        fresh = (1 - current_momentum) * root / (1 - product)
        floor = rule.epsilon * root
    return {
        "keep": rule.beta1 if step else 0.0,
        "take": 1 - rule.beta1,
        "rate": rule.lr * rate,
        "fresh": rule.lr * fresh,
        "keep2": rule.beta2 if step else 0.0,
        "take2": 1 - rule.beta2,
        "floor2": 0.0,
        "floor": floor,
    }


def _rmsprop(rule: RmsProp, step: int) -> dict[str, float]:
    return {
        "keep": 0.0,
        "take": 0.0,
        "rate": 0.0,
        "fresh": rule.lr,
        "keep2": rule.rho if step else 0.0,
        "take2": 1 - rule.rho,
        "floor2": rule.epsilon,
        "floor": 0.0,
    }
