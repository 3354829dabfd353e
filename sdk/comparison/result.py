"""The result of a comparison, as text, HTML, JSON and a plot."""

from __future__ import annotations

import html
import math
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from fleetfed.sdk import plots
from fleetfed.shared.system.console import printable
from fleetfed.shared.system.output import format_size
from fleetfed.shared.wire.metric import AP50_KEY, PER_CLASS_METRICS, Metric

_FRACTION_METRICS: Final = (Metric.ACCURACY, Metric.BALANCED_ACCURACY, *PER_CLASS_METRICS)
_MAX_PLOTTED_CLASSES: Final = 10
_MAX_TO_MIN_METRIC_RATIO_FOR_LOG_AXIS: Final = 100
"""The ratio of the largest to the smallest score above which the plot is logarithmic."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of one way of training. A value is NaN if it is undefined, as after divergence.

    Attributes:
        metrics: The final model's metrics, by name.
        recall: Its recall of each class that occurs in the examples, by class name. It is empty without classes.
        curve: The comparison's metric after 0, 1, 2 and more rounds, or NaN where it was not measured. It is empty if
            only the final model was measured.
        examples: The number of examples processed over all epochs and devices, or 0 if unknown.
        traffic: The bytes of all updates, and of each version for every device, without headers.
    """

    metrics: dict[str, float]
    recall: dict[str, float] = field(default_factory=dict)
    curve: tuple[float, ...] = ()
    examples: int = 0
    traffic: int = 0

    @property
    def worst_class(self) -> str | None:
        """The name of the class with the lowest recall, or None without classes."""
        return min(self.recall, key=self.recall.__getitem__, default=None)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Comparison:
    """A run and its baselines. It prints as a table, also in a notebook.

    Attributes:
        rows: The results, under ``FleetFed``, ``float32 FedAvg``, ``central``, ``each device alone`` and
            ``initial model``. A classifier also has ``most frequent class``, a forecaster has ``last value``, and
            another regression has ``mean``.
        metric: The name of the main metric: the run's ``monitor``, or else the model's own.
        title: The number of rounds, and the examples on which all rows were measured.
        notes: What limits this comparison.

    Examples:
        The directory ``data`` has a file of digits for each of three devices.

        >>> import fleetfed
        >>> comparison = fleetfed.simulate("digits", "data", rounds=2, progress=False).compare(progress=False)
        >>> comparison.metric
        'accuracy'
        >>> comparison.rows["FleetFed"].traffic < comparison.rows["float32 FedAvg"].traffic
        True
    """

    rows: dict[str, Result]
    metric: str
    title: str
    notes: tuple[str, ...] = ()

    def __repr__(self) -> str:
        table = self._table()
        first, *widths = (max(map(len, column)) for column in zip(*table, strict=True))
        lines = ("  ".join([name.ljust(first), *map(str.rjust, cells, widths)]).rstrip() for name, *cells in table)
        return "\n".join([self.title, *lines, *self.notes])

    def _repr_html_(self) -> str:
        def tags(tag: str, *texts: str) -> str:
            return "".join(f"<{tag}>{html.escape(text)}</{tag}>" for text in texts)

        header, *rows = self._table()
        body = "".join(f"<tr>{tags('th', name)}{tags('td', *cells)}</tr>" for name, *cells in rows)
        head = f"{tags('caption', self.title)}<thead><tr>{tags('th', *header)}</tr></thead>"
        return f"<table>{head}<tbody>{body}</tbody></table>{tags('p', *self.notes)}"

    def to_json(self) -> dict[str, Any]:
        """Return the attributes as plain values, with each row's ``worst_class``. NaN and infinity become None."""
        rows = {name: asdict(row) | {"worst_class": row.worst_class} for name, row in self.rows.items()}
        return {"title": self.title, "metric": self.metric, "rows": _to_json_value(rows), "notes": list(self.notes)}

    def plot(self, figure: Any = None) -> Any:
        """Plot the metric by round and the recall of the run's ten worst classes, and return the Matplotlib figure.

        Args:
            figure: An empty figure to draw on. By default, pyplot creates one.

        Raises:
            ConfigError: Matplotlib is not installed.
        """
        recall = next(iter(self.rows.values())).recall
        classes = sorted(recall, key=recall.__getitem__)[:_MAX_PLOTTED_CLASSES]
        figure = figure or plots.new_figure()
        figure.set(size_inches=(11 if classes else 8, 4.2), layout_engine="constrained")
        panels = figure.subplots(1, 2 if classes else 1, squeeze=False)[0]
        self._draw_curves(panels[0])
        if classes:
            bars = {
                class_name: {name: row.recall.get(class_name) for name, row in self.rows.items()}
                for class_name in classes
            }
            plots.draw_bars(panels[1], bars)
            panels[1].set(xlabel="class, the run's worst first", ylabel="recall")
            panels[1].get_legend().remove()
        figure.legend(handles=list(panels[0].lines), loc="outside lower center", ncols=len(self.rows), frameon=False)
        figure.suptitle(self.title)
        return figure

    def _draw_curves(self, axes: Any) -> None:
        for index, (name, row) in enumerate(self.rows.items()):
            style = {"color": f"C{index}", "label": name}
            if row.curve:
                # Give the run's curve markers, so that it stays visible where FedAvg's line covers it.
                axes.plot(row.curve, marker="" if index else "o", markersize=4, **style)
            else:
                axes.axhline(row.metrics.get(self.metric, math.nan), linestyle="--", **style)
        scores = [score for line in axes.lines for score in line.get_ydata() if math.isfinite(score)]
        if (
            self.metric not in _FRACTION_METRICS
            and scores
            and 0 < _MAX_TO_MIN_METRIC_RATIO_FOR_LOG_AXIS * min(scores) < max(scores)
        ):
            axes.set_yscale("log")
        axes.set(xlabel="round", ylabel=self.metric)
        axes.xaxis.get_major_locator().set_params(integer=True)

    def _table(self) -> list[list[str]]:
        """Return the header and the rows, without empty columns."""
        cells = {name: self._cells(row) for name, row in self.rows.items()}
        first_row = next(iter(cells.values()))
        columns = []
        for column in first_row:
            if any(row[column] for row in cells.values()):
                columns.append(column)
        table = [["", *columns]]
        for name, row in cells.items():
            values = [row[column] for column in columns]
            table.append([name, *values])
        return table

    def _cells(self, row: Result) -> dict[str, str]:
        worst = row.worst_class
        return {
            **{name: _format(name, row.metrics.get(name)) for name in (self.metric, AP50_KEY, "error", "loss")},
            "worst class": printable(worst or ""),
            "its recall": "" if worst is None else f"{row.recall[worst]:.3f}",
            "examples trained": f"{row.examples:,}" if row.examples else "",
            "traffic": format_size(row.traffic) if row.traffic else "",
        }


def _format(metric: str, value: float | None) -> str:
    return "" if value is None else format(value, ".4f" if metric in _FRACTION_METRICS else ".4g")


def _to_json_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _to_json_value(item) for key, item in value.items()}
    if isinstance(value, tuple):
        return [_to_json_value(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
