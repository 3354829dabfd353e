"""`fleetfed round evaluate`: evaluate the model on devices without training it."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from fleetfed.cli import exits, output
from fleetfed.cli.model.metrics import metric_option
from fleetfed.cli.options.control import connected, control_options
from fleetfed.sdk.client.evaluation import run_evaluation
from fleetfed.shared.assignments import parse_labels
from fleetfed.shared.control import aborts, commands
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.system import console
from fleetfed.shared.wire.metric import Metric, Score, missed_baselines


@click.command(
    epilog=output.example("fleetfed round evaluate --metric recall", "fleetfed round evaluate --label class=pi3 --json")
)
@click.option(
    "--fraction",
    type=click.FloatRange(0, 1, min_open=True),
    default=1.0,
    help="Fraction of the devices to use.  [default: all]",
)
@click.option("--label", "labels", multiple=True, metavar="NAME=VALUE", help="Use only devices with this label.")
@metric_option(
    "--metric",
    "metrics",
    multiple=True,
    help="Metric to measure. Repeat for several.  [default: the training rounds' metrics]",
)
@control_options
@output.json_option
def evaluate(
    fraction: float, labels: tuple[str, ...], metrics: tuple[str, ...], config: Path, timeout: float, as_json: bool
) -> int:
    """Evaluate the latest version on the devices' held-out examples.

    The evaluation runs as the next round and uses secure aggregation if the training rounds do. It does not affect the
    model or the training run.

    Ctrl-C only stops this command. To cancel the evaluation, run `fleetfed round abort`.
    """
    selected_labels = parse_labels(labels)
    command = commands.Evaluate(fraction=fraction, labels=selected_labels, metrics=tuple(map(Metric, metrics)))
    notify = partial(click.echo, err=True)
    row = connected(config, lambda client: run_evaluation(client, command, notify), timeout=timeout)
    if as_json:
        output.print_json(row)
    else:
        console.print_lines(*describe(row))
    return exits.FAILED if row.score is None and not row.drift else 0


def describe(row: RoundRow) -> list[str]:
    """Describe the result of an evaluation round in a few lines."""
    subject = f"version {row.evaluates} on {row.contributors} devices"
    score = row.score
    if score is None:
        lines = [f"{subject}: no device has held-out examples. Set holdout under [data] in device.toml."]
    else:
        examples = f"{row.holdout_examples} held-out examples"
        metric_scores = (Score.of(row.metrics, metric) for metric in Metric if metric is not Metric.LOSS)
        values = "".join(f"{entry.metric} {entry}, " for entry in metric_scores if entry)
        lines = [f"{subject}: {values}loss {row.holdout_loss:.4g}, {examples}"]
    if scores := row.comparison:
        lines.append(
            f"{scores.metric} on the same examples: {scores.candidate:.4g} for version {row.evaluates}, "
            f"{scores.release:.4g} for release {scores.release_version}"
            + ("" if scores.original is None else f", {scores.original:.4g} for the original")
        )
    if drift := row.drift:
        distances = f"labels {drift.labels:.2f}, inputs {drift.inputs:.2f}"
        lines.append("; ".join([f"drift since release {drift.release}: {distances}", *drift.changes]))
    return [*lines, *missed_baselines(row.metrics), *aborts.describe_absences(row)]
