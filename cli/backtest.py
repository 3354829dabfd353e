"""`fleetfed backtest`: show which alarms a detector would have raised on old logs."""

from __future__ import annotations

import itertools
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from fleetfed.cli import output
from fleetfed.shared import config
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.series import ANOMALY_MARGIN
from fleetfed.shared.system import extras
from fleetfed.shared.system.console import printable

if TYPE_CHECKING:
    from fleetfed.sdk.backtest.figures import Alarm, Figures

_FILE: Final = click.Path(path_type=Path, dir_okay=False, exists=True)
_DESCRIPTION: Final = "detector.toml"


def _seconds(_context: click.Context, _option: click.Parameter, text: str | None) -> float:
    extras.require("demo", "fleetfed.device", purpose="a backtest")
    from fleetfed.sdk.backtest.timeline import UNITS

    if text is None or text == "0":
        return 0.0
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?(d|h|min|s)", text)
    if not match:
        raise click.BadParameter(f"expected a duration such as 7d, 12h, 30min or 400s, but got {text!r}")
    return float(match[1]) * UNITS[match[2]]


@click.command(
    epilog=output.example(
        "fleetfed backtest export.csv",
        "fleetfed backtest export.csv --channel flow --channel current --learn 10min",
        "fleetfed backtest export.csv --margin 2 --out quieter",
    )
)
@click.argument("logs", metavar="LOG...", nargs=-1, required=True, type=click.Path(path_type=Path, exists=True))
@click.option("--model", type=_FILE, help="Description of the channels.  [default: write one from the logs]")
@click.option("--settings", type=_FILE, help="A device's settings, whose [data] table says how to read the logs.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="New or empty directory for the results.  [default: backtest, or else backtest-2 and so on]",
)
@click.option(
    "--learn",
    metavar="DURATION",
    callback=_seconds,
    help="First part, which counts as normal, such as 14d.  [default: a week, or a third of a shorter log]",
)
@click.option(
    "--renew",
    metavar="DURATION",
    default="7d",
    show_default=True,
    callback=_seconds,
    help="Time between releases, or 0 for only one.",
)
@click.option(
    "--margin",
    type=click.FloatRange(1, 1000),
    help=f"The setting release.anomaly_margin. A higher one misses more faults.  [default: {ANOMALY_MARGIN}]",
)
@click.option(
    "--channel", "channels", multiple=True, help="Column or tag to use. Repeatable.  [default: all that vary]"
)
@click.option("--period", type=click.FloatRange(0.01), help="Seconds between rows.  [default: the logs' usual step]")
@click.option("--time-column", help="Column with the time.")
@click.option("--time-format", help="Format of that time, such as '%d/%m/%Y %H:%M'.")
@click.option("--machine-column", help="Column that names the machine.")
@click.option("--label-column", help="Column that marks faults, or none. Values such as normal, ok, 0 and no do not.")
@click.option(
    "--files",
    type=click.Choice(["machines", "parts"]),
    help="Whether each file is a machine, or all are parts of one.  [default: their directories and times decide]",
)
@click.option("--seed", type=click.IntRange(1), default=1, show_default=True, help="Random seed.")
@output.json_option
def backtest(
    logs: tuple[Path, ...],
    model: Path | None,
    settings: Path | None,
    out: Path | None,
    learn: float,
    renew: float,
    margin: float | None,
    seed: int,
    as_json: bool,
    **hints: Any,
) -> None:
    """Show which alarms a detector would have raised on old logs.

    Each LOG is a CSV or JSON Lines export, or a directory of them. The command prints what it assumes about them. The
    detector learns on the first part, and the rest is replayed through a device's own calibration and alarm logic.
    Several machines train as a fleet.

    The results are a description for `fleetfed init --model`, a table of the alarms, and a page with plots.
    """
    extras.require("demo", "matplotlib", purpose="a backtest")
    from fleetfed.sdk.backtest import exports, figures, replay, report
    from fleetfed.sdk.models import as_run

    directory = _new_directory(out)
    data, configured_margin = _read_settings(settings) if settings else (None, ANOMALY_MARGIN)
    start = as_run(model, seed=seed) if model else None
    series = replay.series_of(start.card) if start else None
    given = exports.Hints(learn=learn, **{name: value for name, value in hints.items() if value})
    with _progress("Reading", is_shown=not as_json) as progress:
        read = exports.read_exports(logs, given, series=series, config=data, progress=progress)
    if not as_json:
        _say(*read.assumptions)
    # These are written first, because the remedy for a failed replay may be to edit them.
    files = _write(directory, {_DESCRIPTION: read.description, "settings.toml": read.settings})
    start = start or as_run(directory / _DESCRIPTION, seed=seed)
    margin = margin or configured_margin
    options = replay.Options(learn=learn, renew=renew, margin=margin, data=data or DataConfig(), seed=seed)
    with _progress("Replaying", is_shown=not as_json) as progress:
        result = replay.replay(start, read.machines, options, progress)

    counted = {kind: figures.summarize(result, kind) for kind in result.results}
    result.warnings.extend(report.advice(counted[replay.DETECTOR]))
    alarms = figures.list_alarms(result, replay.DETECTOR)
    assumptions = [*read.assumptions, *result.notes]
    page = report.page(result, counted, alarms, assumptions)
    files += _write(directory, {"alarms.csv": report.alarm_table(alarms), "report.html": page})
    if as_json:
        output.print_json(
            {
                "assumptions": assumptions,
                "warnings": result.warnings,
                "figures": {kind: asdict(each) for kind, each in counted.items()},
                "alarms": list(map(report.alarm_record, alarms)),
                "files": files,
            }
        )
        return
    _say(*result.notes, *(f"Warning: {each}" for each in result.warnings), "")
    _show(counted, alarms)
    _say("", f"Wrote {', '.join(files)}.")


def _show(counted: dict[str, Figures], alarms: list[Alarm]) -> None:
    from fleetfed.sdk.backtest import replay, report

    output.table(("", *(f"{kind}>" for kind in counted)), report.summary_rows(counted))
    if not counted[replay.DETECTOR].faults:
        _say(report.NO_LABELS)
    if alarms:
        _say("")
        rows = map(report.alarm_row, report.strongest(alarms))
        output.table(report.ALARM_COLUMNS, rows, title="The strongest alarms:")


def _say(*lines: str) -> None:
    for line in lines:
        click.echo(printable(line))


def _new_directory(given: Path | None) -> Path:
    """Return the directory for the results, without creating it."""
    if given is None:
        names = itertools.chain(["backtest"], (f"backtest-{number}" for number in itertools.count(2)))
        return next(Path(name) for name in names if not Path(name).exists())
    if given.exists() and any(given.iterdir()):
        raise ConfigError(f"{given} is not empty, and a backtest overwrites nothing. Choose a different --out")
    return given


def _write(directory: Path, texts: dict[str, str]) -> list[str]:
    """Write each text that is not empty to a new file, and return the paths."""
    written = []
    for name, text in texts.items():
        if not text:
            continue
        try:
            directory.mkdir(parents=True, exist_ok=True)
            with (directory / name).open("x", encoding="utf-8", newline="") as file:
                file.write(text)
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
        # The logs take the place of the file.
        data["path"] = "."
    release = config.build(ReleaseConfig, tables.get("release", {}), where=str(path))
    return config.build(DataConfig, data, where=str(path), base=path.parent), release.anomaly_margin


@contextmanager
def _progress(label: str, *, is_shown: bool) -> Iterator[Callable[[float], object]]:
    """Show a bar on a terminal, and yield the function that takes the finished share."""
    if not (is_shown and sys.stderr.isatty()):
        yield lambda _: None
        return
    steps = 1000
    with click.progressbar(length=steps, label=label, file=sys.stderr) as bar:
        yield lambda share: bar.update(round(steps * share) - bar.pos)
