"""Read the metrics that a Keras model was compiled with."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from fleetfed.shared.model.card import Output, Task, main_output, metric_of
from fleetfed.shared.model.counts import countable
from fleetfed.shared.wire.metric import PER_CLASS, Metric

_NAMES: Final = {
    r"acc|(binary|(sparse)?categorical)?accuracy": Metric.ACCURACY,
    r"mae|meanabsoluteerror": Metric.ERROR,
    r"precision": Metric.PRECISION,
    r"recall": Metric.RECALL,
    r"f1score": Metric.F1,
    r"(binary|(onehot)?(mean)?)iou": Metric.IOU,
    r"auc": Metric.AUC,
    r"perplexity": Metric.PERPLEXITY,
}
"""Keras's names of each metric, in lowercase and without underscores."""
_DEFAULTS: Final = {"threshold": 0.5, "thresholds": 0.5, "top_k": None, "class_id": None, "curve": "ROC"}
"""The options with which a Keras metric measures something else, unless they are None or have this value."""


def read_metrics(model: Any, outputs: Sequence[Output]) -> tuple[tuple[Metric, ...], list[str]]:
    """Return the compiled metrics that rounds report in addition to the model's own, and a note on each difference."""
    if not any(each.name == "compile_metrics" for each in model.metrics):
        return (), []
    try:
        # Keras shows the metrics only together with the loss and the optimizer, and warns about any lambda in them.
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="The object being serialized includes a `lambda`")
            config = model.get_compile_config()
    except (TypeError, NotImplementedError):
        return (), [
            "The compiled metrics are not reported, because an argument of compile() has no get_config(). "
            "Name them in the setting `metrics`."
        ]
    main = main_output(outputs)
    own = metric_of(outputs)
    available = dict.fromkeys((own, *countable(main)))
    found = list[Metric]()
    notes = list[str]()
    for argument in ("metrics", "weighted_metrics"):
        for output, name, options in _entries(config.get(argument), outputs):
            key = name.lower().replace("_", "")
            metric = next((each for pattern, each in _NAMES.items() if re.fullmatch(pattern, key)), None)
            changed = [
                f"{each}={options[each]}" for each in _DEFAULTS if options.get(each) not in (None, _DEFAULTS[each])
            ]
            if output != main.name:
                notes.append(f"The metric {name} of output {output} is not reported. Only {main.name} has metrics.")
            elif metric is None or metric not in available or changed:
                described = f"{name}({', '.join(changed)})" if changed else name
                notes.append(f"The metric {described} is not reported. This model can report {', '.join(available)}.")
            else:
                found += [metric] * (metric is not own)
                if difference := _difference(metric, options, main):
                    notes.append(f"The metric {name} is reported as {metric}, {difference}.")
                if argument == "weighted_metrics" and metric is not own:
                    notes.append(f"The weighted metric {name} is reported without weights.")
    return tuple(dict.fromkeys(found)), notes


def _entries(given: Any, outputs: Sequence[Output]) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield the output, the name and the options of each metric in a serialized argument of ``compile``."""
    if isinstance(given, Mapping) and given.get("class_name") == "__tuple__":
        given = given["config"]["value"]
    if isinstance(given, Mapping):
        by_output = given if len(outputs) > 1 else {outputs[0].name: list(given.values())}
    elif len(outputs) > 1:
        by_output = dict(zip((each.name for each in outputs), given or (), strict=False))
    else:
        by_output = {outputs[0].name: given}
    for output, metrics in by_output.items():
        for name, options in _flat(metrics):
            yield output, name, options


def _flat(given: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    match given:
        case str():
            yield given, {}
        case list() | tuple():
            for each in given:
                yield from _flat(each)
        case {"class_name": "__tuple__", "config": {"value": value}}:
            yield from _flat(value)
        case {"class_name": "function", "config": str(name)}:
            yield name, {}
        case {"class_name": str(name), "config": options}:
            yield name.strip("_"), options


def _difference(metric: Metric, options: Mapping[str, Any], output: Output) -> str:
    """Return how the reported metric differs from the one that Keras computes, or an empty string."""
    if metric not in PER_CLASS:
        return ""
    if output.classes == 2 and output.task is Task.CLASSIFICATION:
        same = options.get("target_class_ids") == [1] if metric is Metric.IOU else output.shape[-1] == 1
        return "" if same else "of class 1 only"
    every = list(range(output.classes))
    macro = options.get("target_class_ids", every) == every if metric is Metric.IOU else options.get("multi_label")
    return "" if macro or options.get("average") == "macro" else "as the mean over all classes, and for each class"
