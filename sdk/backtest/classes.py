"""Score a classifier's answers against the labels of the replayed windows. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.sdk.backtest.playback import class_names
from fleetfed.sdk.backtest.replay import ALONE, FLEET, Backtest
from fleetfed.sdk.backtest.summary import Summary, Table, percent, verdict
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.examples import classify_stretches, label_windows
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.readings.windows import row_of
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array

MOST_FREQUENT_BASELINE: Final = "most frequent"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClassFigures:
    """The figures of one classifier. Shares are from 0 to 1.

    Attributes:
        windows: the number of scored windows per class. Classes without any are omitted.
        accuracy: the share of scored windows with the right answer. A window without an answer is wrong.
        unanswered: the share of windows without an answer, because the machine was learning or a sensor seemed stuck.
        named: the recall of each class in ``windows``.
        mean_recall: the macro average of those recalls.
        false: for each class, the share of the other classes' windows that were assigned to it.
        machines: the accuracy of each machine that has a scored window.
    """

    windows: dict[str, int]
    accuracy: float
    unanswered: float
    named: dict[str, float]
    mean_recall: float
    false: dict[str, float]
    machines: dict[str, float]


def summarize(backtest: Backtest) -> Summary:
    """Compare the classifiers on the same windows. Raise `ConfigError` if no replayed window has a label."""
    names = class_names(backtest.run.card)
    truths = {name: true_classes(backtest, name) for name in backtest.logs}
    truth = np.concatenate(list(truths.values()))
    if not (truth >= 0).any():
        raise ConfigError(
            f"no window after the first part lies within a label ({first_names(names)}), so nothing can be scored. "
            "Check --label-column, or lower --learn"
        )
    majority = np.bincount(truth[truth >= 0]).argmax()
    figures = {}
    for kind, results in backtest.results.items():
        figures[kind] = _compute_figures(
            truths, {name: machine_results["label"] for name, machine_results in results.items()}, names
        )
    figures[MOST_FREQUENT_BASELINE] = _compute_figures(
        truths,
        {name: np.full_like(machine_truth, majority) for name, machine_truth in truths.items()},
        names,
    )

    tables = [Table.of("", {kind: _format_figures(kind_figures, backtest) for kind, kind_figures in figures.items()})]
    if len(truths) > 1:
        cells = {
            kind: {name: percent(share) for name, share in kind_figures.machines.items()}
            for kind, kind_figures in figures.items()
        }
        tables.append(Table.of("The accuracy of each machine:", cells))
    scored = ", ".join(f"{count} of {name}" for name, count in figures[FLEET].windows.items())
    teachers = ", ".join(f"{backtest.taught[number]} on {name}" for number, name in enumerate(names))
    remarks = [f"Scored windows: {scored}.", f"Machines that trained: {teachers}."]
    result = f"The classifier's accuracy is {percent(figures[FLEET].accuracy)}."
    if ALONE in figures:
        result += f" {verdict(figures[FLEET].machines, figures[ALONE].machines)}"
    warnings = _check_labels(backtest)
    if len(figures[FLEET].windows) == 1:
        warnings.append(f"all scored windows are {names[majority]}, so the figures say little. Label other classes too")
    elif figures[FLEET].accuracy <= figures[MOST_FREQUENT_BASELINE].accuracy:
        warnings.append(
            f"the classifier does not beat always answering {names[majority]}. Weigh what it names against its false "
            "answers, label more stretches, or add a channel that shows the difference"
        )
    return Summary(figures=figures, tables=tables, verdict=result, remarks=remarks, warnings=warnings)


def true_classes(backtest: Backtest, name: str) -> Array:
    """Return the label for each of a machine's results, or -1 if its window is not scored.

    A scored window has no gap, lies within one label, and holds no row from before its model's release.
    """
    log = backtest.logs[name]
    times = backtest.times
    period = log.series.period
    rows = np.rint(backtest.results[FLEET][name]["time"] / period).astype(np.int64)
    is_complete = np.isfinite(log.grid.values(rows)).all(axis=1)
    truth = np.full(len(rows), -1)
    truth[is_complete] = label_windows(rows[is_complete], log.recording.stretches, backtest.run.card)
    for release in times.releases:
        row = row_of(times.starts[name] + release, period)
        first, end = np.searchsorted(rows, [row, row + backtest.run.card.window - 1])
        truth[first:end] = -1
    return truth


def _compute_figures(truths: Mapping[str, Array], answers: Mapping[str, Array], names: tuple[str, ...]) -> ClassFigures:
    pairs = {
        name: np.stack([machine_truth, answers[name]])[:, machine_truth >= 0] for name, machine_truth in truths.items()
    }
    truth, answer = np.concatenate(list(pairs.values()), axis=1)
    windows = {}
    named = {}
    false = {}
    for number, name in enumerate(names):
        has_class = truth == number
        if has_class.any():
            windows[name] = int(has_class.sum())
            named[name] = float(np.mean(answer[has_class] == number))
        if not has_class.all():
            false[name] = float(np.mean(answer[~has_class] == number))
    return ClassFigures(
        windows=windows,
        accuracy=float(np.mean(truth == answer)),
        unanswered=float(np.mean(answer < 0)),
        named=named,
        mean_recall=float(np.mean(list(named.values()))),
        false=false,
        machines={name: float(np.mean(pair[0] == pair[1])) for name, pair in pairs.items() if pair.size},
    )


def _format_figures(figures: ClassFigures, backtest: Backtest) -> dict[str, str]:
    card = backtest.run.card
    rows = {"accuracy": percent(figures.accuracy), "mean recall": percent(figures.mean_recall)}
    for number, name in enumerate(class_names(card)):
        if number != card.normal_class:
            rows[f"{name}: named"] = percent(figures.named.get(name))
            rows[f"{name}: false"] = percent(figures.false.get(name))
    return rows | {"no answer": percent(figures.unanswered)}


def _check_labels(backtest: Backtest) -> list[str]:
    """Return warnings about classes that never trained, and about labels that name no class."""
    card = backtest.run.card
    warnings = []
    if untaught := [name for number, name in enumerate(class_names(card)) if not backtest.taught[number]]:
        warnings.append(
            f"no window of {first_names(untaught)} has trained. Rows without a label never train. Label such rows, "
            "raise --learn, or lower --renew"
        )
    stretches = [stretch for log in backtest.logs.values() for stretch in log.recording.stretches]
    if unknown := {stretch.label for stretch, number in classify_stretches(stretches, card, Skipped()) if number < 0}:
        warnings.append(
            f"the labels {first_names(sorted(unknown))} neither train nor count. Correct them, or extend `classes`"
        )
    return warnings
