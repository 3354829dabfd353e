"""Read the metrics that a Keras model was compiled with."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from fleetfed.shared.model.card import Output, Task, main_output, metric_of
from fleetfed.shared.model.scoring.counts import countable
from fleetfed.shared.wire.metric import PER_CLASS_METRICS, Metric

_METRIC_BY_KERAS_NAME_PATTERN: Final = {
    r"acc|(binary|(sparse)?categorical)?accuracy": Metric.ACCURACY,
    r"mae|meanabsoluteerror": Metric.ERROR,
    r"precision": Metric.PRECISION,
    r"recall": Metric.RECALL,
    r"f1score": Metric.F1,
    r"(binary|(onehot)?(mean)?)iou": Metric.IOU,
    r"auc": Metric.AUC,
    r"perplexity": Metric.PERPLEXITY,
}
"""The patterns match Keras's metric names in lowercase and without underscores."""
_DEFAULT_METRIC_OPTIONS: Final = {"threshold": 0.5, "thresholds": 0.5, "top_k": None, "class_id": None, "curve": "ROC"}
"""Rounds can report a Keras metric only if each of these options is None or has the value given here."""


def read_metrics(model: Any, outputs: Sequence[Output]) -> tuple[tuple[Metric, ...], list[str]]:
    """Return the compiled metrics that rounds report in addition to the model's own, and a note on each difference."""
    if not any(compiled.name == "compile_metrics" for compiled in model.metrics):
        return (), []
    try:
        # Keras serializes the metrics only together with the loss and the optimizer, and warns about any lambda in
        # them.
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="The object being serialized includes a `lambda`")
            config = model.get_compile_config()
    except (TypeError, NotImplementedError):
        return (), [
            "The compiled metrics are not reported, because an argument of compile() has no get_config(). "
            "Name them in the setting `metrics`."
        ]
    main = main_output(outputs)
    main_metric = metric_of(outputs)
    available = dict.fromkeys((main_metric, *countable(main)))
    reported = list[Metric]()
    notes = list[str]()
    for argument in ("metrics", "weighted_metrics"):
        for output, name, options in _entries(config.get(argument), outputs):
            key = name.lower().replace("_", "")
            metric = next(
                (
                    candidate
                    for pattern, candidate in _METRIC_BY_KERAS_NAME_PATTERN.items()
                    if re.fullmatch(pattern, key)
                ),
                None,
            )
            changed = [
                f"{option}={options[option]}"
                for option in _DEFAULT_METRIC_OPTIONS
                if options.get(option) not in (None, _DEFAULT_METRIC_OPTIONS[option])
            ]
            if output != main.name:
                notes.append(f"The metric {name} of output {output} is not reported. Only {main.name} has metrics.")
            elif metric is None or metric not in available or changed:
                label = f"{name}({', '.join(changed)})" if changed else name
                notes.append(f"The metric {label} is not reported. This model can report {', '.join(available)}.")
            else:
                reported += [metric] * (metric is not main_metric)
                if difference := _difference(metric, options, main):
                    notes.append(f"The metric {name} is reported as {metric}, {difference}.")
                if argument == "weighted_metrics" and metric is not main_metric:
                    notes.append(f"The weighted metric {name} is reported without weights.")
    return tuple(dict.fromkeys(reported)), notes


def _entries(serialized: Any, outputs: Sequence[Output]) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield the output, the name and the options of each metric in a serialized argument of ``compile``."""
    if isinstance(serialized, Mapping) and serialized.get("class_name") == "__tuple__":
        serialized = serialized["config"]["value"]
    if isinstance(serialized, Mapping):
        by_output = serialized if len(outputs) > 1 else {outputs[0].name: list(serialized.values())}
    elif len(outputs) > 1:
        by_output = dict(zip((head.name for head in outputs), serialized or (), strict=False))
    else:
        by_output = {outputs[0].name: serialized}
    for output, metrics in by_output.items():
        for name, options in _flatten_metrics(metrics):
            yield output, name, options


def _flatten_metrics(serialized: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    match serialized:
        case str():
            yield serialized, {}
        case list() | tuple():
            for item in serialized:
                yield from _flatten_metrics(item)
        case {"class_name": "__tuple__", "config": {"value": value}}:
            yield from _flatten_metrics(value)
        case {"class_name": "function", "config": str(name)}:
            yield name, {}
        case {"class_name": str(name), "config": options}:
            yield name.strip("_"), options


def _difference(metric: Metric, options: Mapping[str, Any], output: Output) -> str:
    """Return how the reported metric differs from the one that Keras computes, or an empty string."""
    if metric not in PER_CLASS_METRICS:
        return ""
    if output.classes == 2 and output.task is Task.CLASSIFICATION:
        is_same = options.get("target_class_ids") == [1] if metric is Metric.IOU else output.shape[-1] == 1
        return "" if is_same else "of class 1 only"
    all_classes = list(range(output.classes))
    macro = (
        options.get("target_class_ids", all_classes) == all_classes
        if metric is Metric.IOU
        else options.get("multi_label")
    )
    return "" if macro or options.get("average") == "macro" else "as the mean over all classes, and for each class"
