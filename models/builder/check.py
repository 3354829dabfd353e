"""Check quickly whether a model can be built, and report all problems at once."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.models.builder import source as sources
from fleetfed.models.builder.environment import quiet
from fleetfed.shared.model.card import Input, ModelCard, Output, TensorKind, metric_of
from fleetfed.shared.model.recipe import Recipe, recipe_of, start_of
from fleetfed.shared.model.start import Start

if TYPE_CHECKING:
    from fleetfed.models.builder.programs import Programs

_FLOAT32_BYTES: Final = 4
_TRACED_BATCH_SIZE: Final = 2
"""What a model computes does not depend on the batch size, and a small batch is traced quickly."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """The result of checking a model before it is built.

    Attributes:
        problems: everything that prevents the build, or empty.
        notes: everything that devices do differently from Keras.
        facts: the model's objective, size and recipe, by name, for display. It is empty if there are problems.
        inputs: the model's inputs as the card will describe them. They are empty if there are problems.
    """

    problems: tuple[Problem, ...] = ()
    notes: tuple[str, ...] = ()
    facts: dict[str, Any] = field(default_factory=dict)
    inputs: tuple[Input, ...] = ()


def check(source: str, **hints: Any) -> list[Problem]:
    """Find what keeps a model from being built, without converting it; see `diagnose`."""
    return list(diagnose(source, **hints).problems)


def diagnose(source: str, *, loss: Any = None, start: str = "", **hints: Any) -> Findings:
    """Check a model without converting it.

    Args:
        source: as in `fleetfed.models.builder.source.load`.
        loss, start, hints: ``loss``, ``start``, ``objective``, ``y`` and ``target_shape``, as in
            `fleetfed.models.builder.build`.

    Raises:
        ConfigError: the source cannot be loaded, or is a forecaster that cannot predict a change.
    """
    model = sources.load(source, compiled=loss is None)
    from fleetfed.models.builder.draft import draft_of
    from fleetfed.models.builder.notes import notes_on
    from fleetfed.models.builder.precision import computing_in
    from fleetfed.models.builder.programs import trace_model
    from fleetfed.models.builder.scaling import scaled_inputs
    from fleetfed.models.builder.standardize import choose_standardization

    try:
        with quiet(), computing_in(model, "float32"):
            programs = trace_model(model, batch=_TRACED_BATCH_SIZE, loss=loss, **hints)
            choose_standardization(programs, None)
            _, card, recipe = draft_of(programs, Start.parse(start))
            inputs = tuple(scaled_inputs(programs, is_trained=card.has_fixed_inputs))
            facts = _facts(programs) | _recipe_facts(card, recipe)
            return Findings(notes=tuple(notes_on(programs)), facts=facts, inputs=inputs)
    except CannotBuildError as error:
        return Findings(problems=error.problems)


def _facts(programs: Programs) -> dict[str, Any]:
    from fleetfed.models.builder.base import find_base

    verdict = find_base(programs)[1]
    sizes = Counter[bool]()
    for piece in programs.pieces:
        sizes[piece.kind is TensorKind.TRAINED] += math.prod(piece.shape)
    weights = sum(math.prod(weight.shape) for weight in programs.interface.model.weights)
    return {
        **_interface_facts(programs.interface.inputs, programs.objective.outputs),
        "trained": sizes[True],
        "statistics": sizes[False],
        "frozen": weights - sizes.total(),
        **({"frozen_base": verdict} if verdict else {}),
        "weights_bytes": _FLOAT32_BYTES * weights,
    }


def findings_of(built: BuiltModel) -> Findings:
    """Return the findings on a model that has been built."""
    card = built.card
    statistics = sum(card.tensors[index].size for index in card.statistics)
    sizes = {"trained": card.parameters - statistics, "statistics": statistics, "weights_bytes": card.file_bytes}
    facts = _interface_facts(card.inputs, card.outputs) | sizes | _recipe_facts(card, recipe_of(card))
    return Findings(notes=built.notes, facts=facts, inputs=card.inputs)


def _recipe_facts(card: ModelCard, recipe: Recipe) -> dict[str, str]:
    return {"start": start_of(card).value, **recipe.describe()}


def _describe_task(output: Output) -> str:
    if output.autoencodes:
        return f"{output.task}, or reconstruction if the data has no target"
    return "forecast" if output.forecasts else str(output.task)


def _interface_facts(inputs: Sequence[Input], outputs: Sequence[Output]) -> dict[str, Any]:
    tasks = [_describe_task(output) for output in outputs]

    def by_output(values: list[Any]) -> Any:
        if len(outputs) == 1:
            return values[0]
        return {output.name: value for output, value in zip(outputs, values, strict=True)}

    return {
        "objective": by_output(tasks),
        "loss": by_output([output.loss for output in outputs]),
        "metric": str(metric_of(outputs)),
        "inputs": {model_input.name: f"{model_input.dtype} {model_input.shape}" for model_input in inputs},
        "output": by_output([output.shape for output in outputs]),
        "target": by_output([output.target_shape for output in outputs]),
    }
