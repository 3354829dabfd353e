"""`fleetfed backtest`: show which alarms, classes or forecasts a model would have given on old logs."""

from __future__ import annotations

import importlib.util
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from fleetfed.cli import output
from fleetfed.cli.options import durations
from fleetfed.cli.options.data import text_options, zone_option
from fleetfed.shared import config
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats.listing import RESULTS_MARKER
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.series import DEFAULT_ANOMALY_MARGIN_FACTOR
from fleetfed.shared.system import extras
from fleetfed.shared.system.console import printable

if TYPE_CHECKING:
    from fleetfed.sdk.backtest.alarms import Alarm
    from fleetfed.sdk.backtest.replay import Backtest
    from fleetfed.sdk.backtest.summary import Summary

_EXISTING_FILE: Final = click.Path(path_type=Path, dir_okay=False, exists=True)
_DETECTOR_FILE: Final = "detector.toml"


@click.command(
    epilog=output.example(
        "fleetfed backtest export.csv",
        "fleetfed backtest export.csv --channel flow --channel current --learn 10m",
        "fleetfed backtest export.csv --margin 2 --out quieter",
        "fleetfed backtest logs --model classifier.toml",
    )
)
@click.argument("logs", metavar="LOG...", nargs=-1, required=True, type=click.Path(path_type=Path, exists=True))
@click.option(
    "--model", type=_EXISTING_FILE, help="Description of the model.  [default: write a detector from the logs]"
)
@click.option(
    "--settings", type=_EXISTING_FILE, help="A device's settings, whose [data] table says how to read the logs."
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="New or empty directory for the results.  [default: backtest, or else backtest-2 and so on]",
)
@click.option(
    "--learn",
    metavar="DURATION",
    type=durations.seconds,
    help="First part, which is only learned, such as 14d.  [default: a week, or a third of a shorter log]",
)
@click.option(
    "--renew",
    metavar="DURATION",
    default="7d",
    show_default=True,
    type=durations.seconds,
    help="Time between releases, or 0 for only one. The built-in detector is only recalibrated.",
)
@click.option(
    "--margin",
    type=click.FloatRange(1, 1000),
    help=(
        "The setting release.anomaly_margin. A higher one misses more faults.  [default: "
        f"{DEFAULT_ANOMALY_MARGIN_FACTOR}]"
    ),
)
@click.option(
    "--channel", "channels", multiple=True, help="Column or tag to use. Repeatable.  [default: all that vary]"
)
@click.option("--period", type=click.FloatRange(0.01), help="Seconds between rows.  [default: the logs' usual step]")
@text_options
@zone_option
@click.option("--time-column", help="Column with the time.")
@click.option("--time-format", help="Format of that time, such as '%d/%m/%Y %H:%M', 'ms' or 'spreadsheet'.")
@click.option("--machine-column", help="Column that names the machine.")
@click.option("--label-column", help="Column with the faults or classes, or none. Normal, ok, 0 and no are healthy.")
@click.option(
    "--files",
    type=click.Choice(["machines", "parts"]),
    help="Whether each file is a machine, or all are parts of one.  [default: their directories and times decide]",
)
@click.option("--fleet-only", is_flag=True, help="Do not compare with each machine alone, which takes as long again.")
@click.option("--seed", type=click.IntRange(1), default=1, show_default=True, help="Random seed.")
@output.json_option
def backtest(
    logs: tuple[Path, ...],
    model: Path | None,
    settings: Path | None,
    out: Path | None,
    learn: float | None,
    renew: float,
    margin: float | None,
    fleet_only: bool,
    seed: int,
    as_json: bool,
    **hints: Any,
) -> None:
    """Show which alarms, classes or forecasts a model would have given on old logs.

    Each LOG is a CSV or JSON Lines export, or a directory of them. The command prints what it assumes about them. The
    model learns on the first part, and the rest is replayed through a device's own calibration and alarm logic.
    A classifier or a forecaster trains as a fleet, which is compared with each machine alone and a trivial baseline.

    The results are a description for `fleetfed init --model`, a CSV table, and a page with plots.
    """
    extras.require("demo", "fleetfed.device", purpose="a backtest")
    from fleetfed.sdk.backtest import exports, replay, report
    from fleetfed.sdk.models import as_run

    learn = learn or 0.0
    directory = _new_directory(out)
    data, configured_margin = _read_settings(settings) if settings else (None, DEFAULT_ANOMALY_MARGIN_FACTOR)
    start = as_run(model, seed=seed) if model else None
    series = replay.series_of(start.card) if start else None
    if margin and start and not start.card.is_detector:
        raise ConfigError(f"--margin is only for a detector, but {model} describes another model. Omit it")
    export_hints = exports.Hints(learn=learn, **{name: value for name, value in hints.items() if value})
    with _progress("Reading", is_shown=not as_json) as progress:
        classes = start.card.class_names if start else ()
        parsed = exports.read_exports(
            logs, export_hints, series=series, config=data, classes=classes, progress=progress
        )
    if not as_json:
        _print_lines(*parsed.assumptions)
    # Write these files before the replay, because the user may need to edit them if it fails.
    files = _write(directory, {_DETECTOR_FILE: parsed.description, "settings.toml": parsed.settings})
    start = start or as_run(directory / _DETECTOR_FILE, seed=seed)
    margin = margin or configured_margin
    options = replay.Options(
        learn=learn, renew=renew, margin=margin, data=data or DataConfig(), seed=seed, alone=not fleet_only
    )
    with _progress("Replaying", is_shown=not as_json) as progress:
        result = replay.replay(start, parsed.machines, options, progress)

    summary, alarms = _summarize(result)
    assumptions = [*parsed.assumptions, *result.times.describe()]
    warnings = result.warnings + summary.warnings
    if start.card.is_detector:
        files += _write(directory, {"alarms.csv": report.alarm_table(alarms)})
    else:
        files += _write(directory, {"results.csv": report.result_table(result)})
    # The Debian packages do not include Matplotlib.
    can_plot = importlib.util.find_spec("matplotlib") is not None
    if not can_plot:
        warnings.append(f"the report has no plots. They need Matplotlib: {extras.how_to_install('demo')}")
    files += _write(directory, {"report.html": report.page(result, summary, alarms, assumptions, plots=can_plot)})
    if as_json:
        output.print_json(
            {
                "assumptions": assumptions,
                "warnings": warnings,
                "figures": {kind: asdict(figure) for kind, figure in summary.figures.items()},
                "alarms": list(map(report.alarm_record, alarms)),
                "files": files,
            }
        )
        return
    _print_lines("", summary.verdict, *result.times.describe(), *(f"Warning: {warning}" for warning in warnings))
    _show(summary, alarms)
    _print_lines("", f"Wrote {', '.join(files)}.")


def _summarize(result: Backtest) -> tuple[Summary, list[Alarm]]:
    """Return the summary, and a detector's alarms and outages."""
    from fleetfed.sdk.backtest import alarms, classes, forecasts, replay

    if result.run.card.is_detector:
        events = alarms.list_alarms(result, replay.FLEET) + alarms.list_outages(result)
        return alarms.summarize(result), sorted(events, key=lambda event: event.since)
    if result.run.card.classes:
        return classes.summarize(result), []
    return forecasts.summarize(result), []


def _show(summary: Summary, alarms: list[Alarm]) -> None:
    from fleetfed.sdk.backtest import report

    for table in summary.tables:
        _print_lines("")
        output.table(("", *(f"{column}>" for column in table.columns)), table.rows, title=table.title)
    _print_lines(*summary.remarks)
    sections = {
        "The strongest alarms:": report.strongest(alarms),
        "The longest outages:": report.longest_outages(alarms),
    }
    for title, events in sections.items():
        if events:
            _print_lines("")
            output.table(report.ALARM_COLUMNS, map(report.alarm_row, events), title=title)


def _print_lines(*lines: str) -> None:
    for line in lines:
        click.echo(printable(line))


def _new_directory(requested: Path | None) -> Path:
    """Return the directory for the results, without creating it."""
    if requested is None:
        names = itertools.chain(["backtest"], (f"backtest-{number}" for number in itertools.count(2)))
        return next(Path(name) for name in names if not Path(name).exists())
    if requested.exists() and any(requested.iterdir()):
        raise ConfigError(f"{requested} is not empty, and a backtest overwrites nothing. Choose a different --out")
    return requested


def _write(directory: Path, texts: Mapping[str, str | Iterable[str]]) -> list[str]:
    """Write each text that is not empty to a new file, and return the paths."""
    written = []
    for name, text in texts.items():
        if not text:
            continue
        try:
            directory.mkdir(parents=True, exist_ok=True)
            (directory / RESULTS_MARKER).touch()
            # A file's name may not be UTF-8.
            with (directory / name).open("x", encoding="utf-8", errors="replace", newline="") as file:
                file.writelines([text] if isinstance(text, str) else text)
        except OSError as error:
            raise ConfigError(f"cannot write {directory / name}: {error.strerror}. Choose a different --out") from error
        written.append(str(directory / name))
    return written


def _read_settings(path: Path) -> tuple[DataConfig, float]:
    """Return the ``[data]`` table and the margin of a ``device.toml``, or of a file for `fleetfed join --settings`."""
    from fleetfed.device.config import ReleaseConfig

    tables = config.read(path)
    tables = tables.get("device", tables)
    data = tables.get("data") if isinstance(tables, dict) else None
    if not isinstance(data, dict):
        raise ConfigError(f"{path} has no [data] table. Pass a device's settings, or use --model for a description")
    sensors = data.get("sensors")
    if not (isinstance(sensors, dict) and "broker" in sensors):
        # A backtest reads the logs instead of the device's data file, so `path` only needs a placeholder.
        data["path"] = "."
    release = config.build(ReleaseConfig, tables.get("release", {}), where=str(path))
    return config.build(DataConfig, data, where=str(path), base=path.parent), release.anomaly_margin


@contextmanager
def _progress(label: str, *, is_shown: bool) -> Iterator[Callable[[float], object]]:
    """Show a progress bar on a terminal, and yield a function that takes the completed fraction."""
    if not (is_shown and sys.stderr.isatty()):
        yield lambda _: None
        return
    steps = 1000
    with click.progressbar(length=steps, label=label, file=sys.stderr) as bar:
        yield lambda share: bar.update(round(steps * share) - bar.pos)
