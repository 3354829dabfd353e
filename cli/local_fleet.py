"""Shared code of `fleetfed demo` and `fleetfed quickstart`: a local fleet's options, run and summary."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final

import click

from fleetfed.cli import exits, output
from fleetfed.cli.options.common import combined
from fleetfed.cli.options.data import partition_options, reject_partitioning
from fleetfed.cli.options.training import training_options
from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.report import Report
from fleetfed.shared.system.output import format_size
from fleetfed.shared.wire.metric import Metric

Step = tuple[str, str]
"""A command or a document to try next, and what it is for."""
_SENT_WHOLE_NOTE: Final = "  This model is small enough to be sent whole. Large models are sketched, and save far more."


def fleet_options(*, gateways: int) -> Callable[[output.F], output.F]:
    """Return a decorator that adds the options of `train`, with this default number of gateways."""
    return combined(
        partition_options(max_devices=500),
        click.option(
            "--gateways",
            type=click.IntRange(1, 100),
            default=gateways,
            show_default=True,
            help="Number of gateways that serve devices.",
        ),
        click.option(
            "--tiers", type=click.IntRange(1, 8), default=1, show_default=True, help="Number of gateway tiers."
        ),
        click.option(
            "--rounds", type=click.IntRange(1, 10_000), default=20, show_default=True, help="Number of rounds."
        ),
        training_options(),
        click.option(
            "--bits",
            type=click.IntRange(2, 8),
            help="Bits per coordinate in updates and patches. Default: chosen by the model's size.",
        ),
        click.option("--seed", type=click.IntRange(0, 2**31 - 1), default=1, show_default=True, help="Random seed."),
        click.option(
            "--keep", is_flag=True, help="Keep the fleet running until Ctrl-C, so that you can try other commands."
        ),
        output.json_option,
    )


def train(next_steps: Sequence[Step], *, keep: bool, as_json: bool, **fields: Any) -> int:
    """Create a fleet, train it, and print its report; return the exit code.

    Args:
        next_steps: printed with the summary.
        keep: leave the fleet running after the report.
        as_json: print the report as JSON.
        fields: the fields of `fleetfed.sdk.local.run.Options`. None selects a field's default.
    """
    from fleetfed.sdk.data.device_files import device_files, is_per_device
    from fleetfed.sdk.local.run import Options, run_fleet

    data = fields["data"]
    reject_partitioning(data)
    if data and is_per_device(Path(data)):
        names = tuple(device_files(Path(data)))
        fields |= {"devices": len(names), "names": names}
    options = Options(**{name: value for name, value in fields.items() if value is not None})

    summary = quickstart_summary if options.lasting else demo_summary

    def show(report: Report) -> None:
        if as_json:
            output.print_json(report.to_json())
        else:
            print("\n".join(summary(report, options.directory, next_steps)), flush=True)

    return run(lambda screen: run_fleet(options, screen, show, keep=keep), options.directory, as_json=as_json)


def run(fleet: Callable[[Screen], Coroutine[Any, Any, None]], directory: Path, *, as_json: bool) -> int:
    """Run a fleet until it ends or is interrupted; return the exit code."""
    try:
        asyncio.run(fleet(Screen(sys.stderr if as_json else sys.stdout)))
    except (asyncio.CancelledError, KeyboardInterrupt):
        print(f"Interrupted. All processes have stopped. The logs are in {directory / 'logs'}", file=sys.stderr)
        return exits.INTERRUPTED
    return 0


def demo_summary(report: Report, directory: Path, next_steps: Sequence[Step]) -> list[str]:
    """Return the lines that end a demo: its verdict, then its costs, and last the next steps."""
    return [
        *_result_lines(report, directory),
        *_run_lines(report),
        *_cost_lines(report),
        *_report_lines(report, directory, next_steps),
    ]


def quickstart_summary(report: Report, directory: Path, next_steps: Sequence[Step]) -> list[str]:
    """Return the lines that end a run with the user's model. Its verdict and its file come last, and stay in view."""
    return [*_run_lines(report), *_report_lines(report, directory, next_steps), *_result_lines(report, directory)]


def _result_lines(report: Report, directory: Path) -> list[str]:
    from fleetfed.sdk.local.ending import describe_file, describe_result

    device = directory / min(report.device_model_sha256)
    return ["", *describe_result(report.original, report.release_notes), *describe_file(device)]


def _run_lines(report: Report) -> list[str]:
    counts = ", ".join(f"{reason} {count}" for reason, count in sorted(report.rejected.items()))
    has_class_baseline = report.baseline_score is not None and report.metric is Metric.ACCURACY
    return [
        "",
        f"Trained for {report.rounds} rounds in {report.seconds:.1f} s. "
        f"A round took {report.seconds_per_round_median:.2f} s, "
        f"including {report.overhead_seconds_per_round_median:.2f} s of overhead.",
        *(["The baseline always answers the most frequent class."] if has_class_baseline else []),
        *([f"Rejected messages: {counts}."] if counts else []),
        f"All {report.devices} devices have the latest version for training (SHA-256 {report.model_sha256[:16]}).",
        report.who_learned_what,
    ]


def _cost_lines(report: Report) -> list[str]:
    float32 = 4 * report.parameters
    return [
        "",
        f"  {'':<28}{'FleetFed':>12}{'float32':>12}{'ratio':>8}",
        _comparison_line("one update", report.update_bytes_mean, float32),
        _comparison_line("one model patch", report.patch_bytes_mean, float32),
        _comparison_line("total upload, on the wire", report.wire_bytes_up, report.float32_bytes_up),
        _comparison_line("total download", report.wire_bytes_down, report.float32_bytes_down),
        *([_SENT_WHOLE_NOTE] if float32 <= report.update_budget_bytes else []),
    ]


def _report_lines(report: Report, directory: Path, next_steps: Sequence[Step]) -> list[str]:
    width = max((len(step) for step, _ in next_steps), default=0)
    return [
        "",
        *([str(report.comparison), f"Plot: {directory / 'comparison.png'}", ""] if report.comparison else []),
        f"Largest device process: {report.device_rss_mb_max:.0f} MB.",
        f"Report: {directory / 'report.html'} (see also report.json, {report.metric}.png and logs/ next to it)",
        "",
        *(
            f"{'' if index else 'Next:':<6}{step:<{width}}  {purpose}"
            for index, (step, purpose) in enumerate(next_steps)
        ),
    ]


def _comparison_line(name: str, size: float, float32_size: float) -> str:
    ratio = f"{float32_size / size:.1f}x" if size else "-"
    return f"  {name:<28}{format_size(size):>12}{format_size(float32_size):>12}{ratio:>8}"
