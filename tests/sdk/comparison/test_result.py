"""A comparison as text, HTML, JSON and a plot."""

from __future__ import annotations

import json
import math
from dataclasses import replace

from matplotlib.figure import Figure

from fleetfed.sdk.comparison.result import Comparison, Result

RUN = Result(metrics={"accuracy": 0.98}, recall={"idle": 1.0, "<fault>": 0.02}, curve=(0.1, 0.98), traffic=2000)
DIVERGED = Result(metrics={"accuracy": math.nan})
COMPARISON = Comparison(rows={"run": RUN, "other": DIVERGED}, metric="accuracy", title="Title", notes=("Note.",))


def test_text_shows_the_worst_class_and_no_empty_column() -> None:
    assert str(COMPARISON).splitlines() == [
        "Title",
        "       accuracy  worst class  its recall  traffic",
        "run      0.9800      <fault>       0.020   2.0 kB",
        "other       nan",
        "Note.",
    ]


def test_html_escapes_class_names() -> None:
    assert "<th>run</th><td>0.9800</td><td>&lt;fault&gt;</td>" in COMPARISON._repr_html_()


def test_json_has_the_worst_class_and_null_for_nan() -> None:
    rows = json.loads(json.dumps(COMPARISON.to_json(), allow_nan=False))["rows"]
    assert (rows["run"]["worst_class"], rows["other"]["metrics"]) == ("<fault>", {"accuracy": None})


def test_plot_shows_the_curve_and_the_worst_class_first() -> None:
    curves, classes = COMPARISON.plot(Figure()).axes
    assert list(curves.lines[0].get_ydata()) == [0.1, 0.98]
    assert [label.get_text() for label in classes.get_xticklabels()] == ["<fault>", "idle"]


def test_plot_of_a_steeply_falling_error_has_one_logarithmic_panel() -> None:
    rows = {"run": Result(metrics={"error": 0.01}, curve=(50.0, 0.01))}
    (curves,) = replace(COMPARISON, rows=rows, metric="error").plot(Figure()).axes
    assert curves.get_yscale() == "log"
