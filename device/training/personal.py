"""Personalize a release: fine-tune its last layers on this device's examples, for local applications only.

The result is never sent. The fleet's exact file stays the base of patches and of training. Fine-tuning the head of a
federated model is the baseline of Wang et al. 2019, "Federated Evaluation of On-device Personalization", who also keep
the result only where it is better. `bench/learning/personal.py` measures what it gains.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.device.config import PersonalConfig
from fleetfed.device.training.trainer import Evaluated, Floats, InterruptedCheckError
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.model.optimizers import Sgd
from fleetfed.shared.model.runtime.interpreter import Evaluation, Model
from fleetfed.shared.model.table import write_weights
from fleetfed.shared.training.features import Batches, uncached
from fleetfed.shared.wire.metric import Metric, worse_by

_SGD_MOMENTUM: Final = 0.9
_MAX_HOLDOUT_EXAMPLES: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuned:
    """The result of tuning.

    Attributes:
        file: the model file with the tuned layers; None if it is not better than the fleet's.
        metric: the metric of the scores.
        before, after: the scores of the fleet's model and of the tuned one, on the same held-out examples.
    """

    file: bytes | None
    metric: Metric
    before: Evaluated
    after: Evaluated


def personal_tensors(card: ModelCard, config: PersonalConfig) -> list[str]:
    """Return the names of the tensors to tune.

    Raises:
        ConfigError: the file cannot be trained, or a pattern fits none of its tensors.
    """
    if card.signatures == INFERENCE_SIGNATURES or not card.inputs:
        raise ConfigError(f"model {card.name} has no training graph. Remove [personal] from device.toml")
    names = [slot.name for index, slot in enumerate(card.tensors) if index not in card.statistics]
    if not (config.tensors or card.signatures):
        # A .safetensors file has its tensors in alphabetical order, so its last layer is unknown.
        raise ConfigError(f'set personal.tensors to the layers of {card.name} to tune, such as ["head.*"]')
    if card.objects and not config.tensors:
        # Only the last layers of each branch are trainable.
        return names
    patterns = config.tensors or (f"{names[-1].rpartition('/')[0]}/*",)
    # A large kernel is stored in parts, such as "hidden/kernel[0:128]".
    base_names = {name: name.partition("[")[0] for name in names}
    for pattern in patterns:
        if not any(fnmatchcase(base_name, pattern) for base_name in base_names.values()):
            last = ", ".join(list(dict.fromkeys(base_names.values()))[-6:])
            raise ConfigError(
                f"personal.tensors: {pattern!r} matches no tensor in {card.name}. The model's last tensors are {last}"
            )
    return [name for name in names if any(fnmatchcase(base_names[name], pattern) for pattern in patterns)]


def tune(
    file: Path,
    card: ModelCard,
    examples: tuple[Dataset, Dataset],
    config: PersonalConfig,
    interrupted: Callable[[], bool] = lambda: False,
    module: Any = None,
    batches: Batches = uncached,
) -> Tuned:
    """Tune a copy of a model, and keep it if its score is better, or the same at a lower loss.

    Args:
        file, card: the fleet's model.
        examples: the training and the held-out examples.
        config: the ``[personal]`` table.
        interrupted: called before every batch; returns whether to stop.
        module: as for `Model`.
        batches: reads batches of examples, possibly from a feature cache.

    Raises:
        ConfigError: as `personal_tensors`, or there are no held-out examples.
        InterruptedCheckError: ``interrupted`` returned true.
    """
    (training, holdout), names = examples, personal_tensors(card, config)
    if not len(holdout):
        raise ConfigError("there are no held-out examples for evaluating the personal layers. Increase data.holdout")
    is_tuned = np.repeat([slot.name in names for slot in card.tensors], [slot.size for slot in card.tensors])
    # Use one interpreter at a time, each for one purpose, because an interpreter keeps memory for every graph it ran.
    with Model(file, card, module=module) as model:
        weights = _run_sgd(model, is_tuned, training, batches, config, interrupted)
    with Model(file, card, module=module) as model:
        before = _evaluate(model, holdout, batches, interrupted)
        model.set_weights(weights)
        after = _evaluate(model, holdout, batches, interrupted)
    is_better = (worse_by(before.score, after.score, card.metric), after.loss) < (0, before.loss)
    if not (is_better and np.isfinite(after.loss) and np.isfinite(weights).all()):
        return Tuned(file=None, metric=card.metric, before=before, after=after)
    data = bytearray(file.read_bytes())
    write_weights(data, card.table, weights)
    return Tuned(file=bytes(data), metric=card.metric, before=before, after=after)


def _run_sgd(
    model: Model,
    is_tuned: NDArray[np.bool_],
    data: Dataset,
    batches: Batches,
    config: PersonalConfig,
    interrupted: Callable[[], bool],
) -> Floats:
    """Train only the selected weights, which the file's optimizers cannot do. Return all weights."""
    weights = model.get_weights()
    velocity = np.zeros(is_tuned.sum(), dtype=np.float32)
    order = np.resize(np.random.default_rng(0).permutation(len(data)), (config.batches, model.card.batch))
    for step, indices in enumerate(order):
        if interrupted():
            raise InterruptedCheckError
        rule = Sgd(live_statistics=False, noise=step)
        w = data.weights(indices)
        _, gradient = model.gradients(
            *batches(model, data, indices), np.ones(len(indices)) if w is None else w, optimizer=rule
        )
        # A rate that is too high overflows here, and the result is not kept.
        with np.errstate(over="ignore", invalid="ignore"):
            velocity[:] = _SGD_MOMENTUM * velocity - config.learning_rate * gradient[is_tuned]
            weights[is_tuned] += velocity
        model.set_weights(weights)
    return weights


def _evaluate(model: Model, data: Dataset, batches: Batches, interrupted: Callable[[], bool]) -> Evaluated:
    sample = np.linspace(0, len(data) - 1, min(len(data), _MAX_HOLDOUT_EXAMPLES)).astype(np.intp)
    parts = []
    for start in range(0, len(sample), model.card.batch):
        if interrupted():
            raise InterruptedCheckError
        indices = sample[start : start + model.card.batch]
        parts.append(model.evaluate(*batches(model, data, indices), w=data.weights(indices)))
    total = Evaluation.total(parts)
    return Evaluated(total.loss_sum / len(sample), total.score_sum / len(sample), len(sample))
