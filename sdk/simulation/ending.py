"""End a simulation with its verdict, and the original's score beside the result's."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fleetfed.sdk.checks.original import OriginalComparison, RunData, compare_with_original
from fleetfed.sdk.comparison.experiment import InitialModel
from fleetfed.sdk.run import Run
from fleetfed.shared.wire.metric import Score

_is_postponed: ContextVar[bool] = ContextVar("is_postponed", default=False)


def compare_run(run: Run) -> OriginalComparison | None:
    """Compare a run that `simulate` returned with its original; None if the model did not arrive trained."""
    if not run.card.counts_as_trained:
        return None
    experiment = run.experiment
    assert experiment is not None
    is_private = experiment.config.privacy is not None
    data = RunData(devices=experiment.devices, validation=experiment.validation, is_private=is_private)
    first = None
    if run.first_model:
        first = InitialModel(run.first_model, run.card, run.module)
    elif not experiment.earlier_rows:
        first = experiment.initial
    return compare_with_original(first, InitialModel(run.model, run.card, run.module), "the last version", data)


def print_ending(run: Run) -> None:
    """Print the result of `compare_run`, unless that is `postponed`."""
    if not _is_postponed.get() and (comparison := compare_run(run)):
        print("\n".join(["", *comparison.lines()]), flush=True)


def describe_result(run: Run) -> list[str]:
    """Return the lines that begin a command's ending: the comparison with the original, or else the last score."""
    if comparison := compare_run(run):
        return comparison.lines()
    scores = [score for score in Score.series(run.history) if score is not None]
    if not scores:
        return ["The run is complete, but it has no score."]
    examples = "the devices' held-out examples" if scores[-1].held_out else "the validation set"
    return [f"The run ends with {scores[-1].metric} {scores[-1]} on {examples}."]


@contextmanager
def postponed() -> Iterator[None]:
    """Keep `simulate` from printing its ending, for a caller that has more to print before it."""
    token = _is_postponed.set(True)
    try:
        yield
    finally:
        _is_postponed.reset(token)
