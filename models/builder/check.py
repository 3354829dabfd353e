"""Check quickly whether a model can be built, and report all problems at once."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from fleetfed.models.builder import source as sources
from fleetfed.models.builder.environment import quiet
from fleetfed.models.builder.problems import CannotBuildError, Problem
from fleetfed.shared.model.card import TensorKind
from fleetfed.shared.model.metric import Metric

if TYPE_CHECKING:
    from fleetfed.models.builder.programs import Programs

_FLOAT32: Final = 4
_BATCH: Final = 2
"""Examples in the traced step: what a model computes does not depend on it, and small ones are quick."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """The result of checking a model before it is built.

    Attributes:
        problems: everything that prevents the build, or empty.
        facts: its task and size, by name, for display. It is empty if there are problems.
    """

    problems: tuple[Problem, ...] = ()
    facts: dict[str, Any] = field(default_factory=dict)


def check(source: str, *, loss: Any = None, task: str = "") -> list[Problem]:
    """Find what keeps a model from being built, without converting it; see `diagnose`."""
    return list(diagnose(source, loss=loss, task=task).problems)


def diagnose(source: str, *, loss: Any = None, task: str = "") -> Findings:
    """Check a model without converting it.

    Args:
        source: as in `fleetfed.models.builder.source.load`.
        loss, task: as in `fleetfed.models.builder.build`.

    Raises:
        ConfigError: the source cannot be loaded.
    """
    model = sources.load(source, compiled=loss is None)
    from fleetfed.models.builder.precision import computing_in
    from fleetfed.models.builder.programs import trace_model

    try:
        with quiet(), computing_in(model, "float32"):
            return Findings(facts=_facts(trace_model(model, batch=_BATCH, loss=loss, task=task)))
    except CannotBuildError as error:
        return Findings(problems=error.problems)


def _facts(programs: Programs) -> dict[str, Any]:
    objective, sizes = programs.objective, Counter[bool]()
    for piece in programs.pieces:
        sizes[piece.kind is TensorKind.TRAINED] += math.prod(piece.shape)
    weights = sum(math.prod(weight.shape) for weight in programs.interface.model.weights)
    return {
        "task": str(objective.task),
        "loss": objective.loss,
        "metric": str(Metric.for_classes(objective.classes)),
        "inputs": {each.name: f"{each.dtype} {each.shape}" for each in programs.interface.inputs},
        "output": tuple(map(int, programs.infer.outputs[0].shape[1:])),
        "trained": sizes[True],
        "statistics": sizes[False],
        "frozen": weights - sizes.total(),
        "weights_bytes": _FLOAT32 * weights,
    }
