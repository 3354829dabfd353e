"""Keep the built-in trainer from using examples that have a mistake. This runs in the training process."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

from fleetfed.device.training.mistakes import Mistake, can_find_mistakes, find_mistake
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trainer
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.example_names import name_examples
from fleetfed.shared.data.load_stats import LOAD_STATS
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.system import memory

_log = logging.getLogger(__name__)

_findings: Final[WeakKeyDictionary[Dataset, tuple[Path, Mistake | None]]] = WeakKeyDictionary()
"""The last judge of each set of training examples, and what it found. A judge's file never changes."""
_REMEDIES: Final = {
    DataProblem.WRONG_LABELS: (
        "If the labels are wrong, correct them. If they are right, an operator confirms that for the whole fleet with "
        "`fleetfed round start --allow-low-score`"
    ),
    DataProblem.WRONG_UNIT: "Correct the data. If it is right, set `trusted = true` in the table [data]",
}


@dataclass(frozen=True, slots=True)
class JudgeFile:
    """A trusted model file, and whether it may doubt the labels. It always checks the unit."""

    path: Path
    checks_labels: bool


@contextmanager
def checked_examples(
    trainer: Trainer, card: ModelCard, judge: JudgeFile | None, cancelled: Callable[[], bool] = bool
) -> Iterator[None]:
    """Check the training examples, and let the block use exactly those.

    Args:
        trainer: only the built-in one is checked, because another may treat its examples in any way.
        card: the card of the model in training.
        judge: a trusted file with that card; None skips the check.
        cancelled: returns whether to stop.

    Raises:
        DataError: the data cannot be read, or has a mistake. The message names the correction.
        TrainingCancelledError: ``cancelled`` returned true.
    """
    is_built_in = isinstance(trainer, TfliteTrainer) and type(trainer) is TfliteTrainer
    if judge is None or not is_built_in or not can_find_mistakes(card):
        yield
        return
    assert isinstance(trainer, TfliteTrainer)
    with trainer.data.read_once():
        mistake = None if trainer.data.config.trusted else _find(trainer, card, judge.path, cancelled)
        if mistake is not None and (judge.checks_labels or mistake.problem is not DataProblem.WRONG_LABELS):
            raise DataError(mistake.problem, f"{mistake}. {_REMEDIES[mistake.problem]}")
        yield


def _find(trainer: TfliteTrainer, card: ModelCard, judge: Path, cancelled: Callable[[], bool]) -> Mistake | None:
    trainer.check_runtime(card)
    training, _ = trainer.data.read(card)
    if training in _findings and _findings[training][0] == judge:
        return _findings[training][1]
    mistake = None
    try:
        if not is_untrained(judge.read_bytes(), card):
            # Like reading the examples, this does not count as training time.
            with LOAD_STATS.timed(), Model(judge, card, module=trainer.module) as model:
                names = partial(name_examples, training, source=trainer.data.config.path)
                batches = trainer.data.batches(card)
                mistake = find_mistake(model, training, names=names, batches=batches, cancelled=cancelled)
    # The runtimes raise ValueError and RuntimeError for a graph that they can load but not run.
    except (ConfigError, OSError, ValueError, RuntimeError) as error:
        _log.warning("the data is not checked for mistakes, because %s does not run: %s", judge, error)
    finally:
        memory.trim(card.parameters)
    _findings[training] = judge, mistake
    return mistake
