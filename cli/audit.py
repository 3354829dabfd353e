"""`fleetfed audit`: show and verify the audit log."""

from __future__ import annotations

import re
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import click

from fleetfed.cli import output
from fleetfed.cli.options.common import operator_is_named, operator_option
from fleetfed.shared import toml_text
from fleetfed.shared.audit.check import check_anchor, read_logs
from fleetfed.shared.audit.log import LOG_FILE_NAME, AuditEntry, AuditReport
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console
from fleetfed.shared.system.files import other_owner
from fleetfed.shared.trust.identity import Identity

_DEFAULT_CONFIG_FILES: Final = (Path("coordinator.toml"), Path("enroll.toml"))
_TIMEDELTA_UNITS: Final = {"m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")


class _TimeParam(click.ParamType):  # type: ignore[type-arg]  # click's stubs differ from its classes
    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Milliseconds:
        try:
            # A time without a zone is local time, with or without daylight saving.
            now = datetime.now(UTC).astimezone().replace(tzinfo=None)
            return round(parse_time(value, now=now).timestamp() * 1000)
        except (ValueError, OverflowError):
            self.fail(
                f"{value!r}: expected a day (monday, yesterday), a date (2026-12-21) or a duration (12h)", param, ctx
            )


def parse_time(text: str, *, now: datetime) -> datetime:
    """Parse an operator's time argument, in local time: the start of a day, or a duration ago.

    >>> now = datetime(2026, 12, 23, 15, 30)
    >>> [str(parse_time(text, now=now)) for text in ("monday", "90m", "2026-12-01T08:00")]
    ['2026-12-21 00:00:00', '2026-12-23 14:00:00', '2026-12-01 08:00:00']

    Raises:
        ValueError: it is not a valid time.
    """
    word = text.lower()
    if duration := re.fullmatch(r"([0-9]{1,4})([mhdw])", word):
        return now - timedelta(**{_TIMEDELTA_UNITS[duration[2]]: int(duration[1])})
    midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
    if word in ("today", "yesterday"):
        return midnight - timedelta(days=word == "yesterday")
    if word in _WEEKDAYS:
        return midnight - timedelta(days=(now.weekday() - _WEEKDAYS.index(word)) % 7)
    return datetime.fromisoformat(text)


@click.command(
    epilog=output.example(
        "fleetfed audit --since monday",
        "fleetfed audit --config viewer.toml",
        "fleetfed audit --since 2026-12-01 --who alice --match round.abort",
        "fleetfed audit --verify coordinator.toml --anchors anchors",
    )
)
@click.argument("logs", nargs=-1, metavar="[LOG]...", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.option(
    "--since",
    type=_TimeParam(),
    help="Start of the period: a day (monday, yesterday), a date, or a duration such as 12h.",
)
@click.option("--until", type=_TimeParam(), help="End of the period, in the same format as --since.")
@click.option("--who", help="Show only actions by this operator, device or user.")
@click.option(
    "--match", "text", default="", help="Show only entries that contain this text, such as a command or a device ID."
)
@click.option("--verify", is_flag=True, help="Only verify that no entry was changed, removed or cut off.")
@click.option(
    "--anchors",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory in which to save each log's signed head. Later checks against it detect removed entries.",
)
@operator_option("and without LOG, the coordinator's log is downloaded and verified here")
@output.json_option
def audit(
    logs: tuple[Path, ...],
    since: Milliseconds | None,
    until: Milliseconds | None,
    who: str | None,
    text: str,
    verify: bool,
    anchors: Path | None,
    operator: Path | None,
    as_json: bool,
) -> int:
    """Show and verify the log of enrollments, revocations and commands.

    LOG is the configuration file of a coordinator or an enrollment service. It can also be a copy of audit.jsonl, with
    audit.head in the same directory; the signer of a copy is not checked. The defaults are ./coordinator.toml and
    ./enroll.toml, if they exist and no operator.toml is named.

    The exit code is 1 if a log was tampered with. Breaks that the service recorded before --since are ignored.
    """

    def matches(entry: AuditEntry) -> bool:
        return (
            not verify
            and (since is None or entry.at >= since)
            and (until is None or entry.at <= until)
            and who in (None, entry.who)
            and text.lower() in " ".join(map(str, _cells(entry)[1:])).lower()
        )

    if not logs and not operator_is_named():
        logs = tuple(path for path in _DEFAULT_CONFIG_FILES if path.exists())
    reports: dict[Path, AuditReport] = {}
    with tempfile.TemporaryDirectory() as download_dir:
        if operator and not logs:
            identities = _download(operator, Path(download_dir))
        else:
            identities = _find_logs(logs)
        for path, identity in identities.items():
            reports |= read_logs(path, identity, since=since or 0, entry_filter=matches)
        if anchors is not None:
            reports = {path: check_anchor(path, report, anchors) for path, report in reports.items()}
    reports = {_shown_path(path, download_dir): report for path, report in reports.items()}
    entries: list[AuditEntry] = []
    for report in reports.values():
        entries.extend(report.entries)
    entries.sort(key=lambda entry: entry.at)
    tampered = any(report.problem for report in reports.values())
    if as_json:
        summaries = [_summary(path, report) for path, report in reports.items()]
        output.print_json({"entries": entries, "logs": summaries})
        return int(tampered)
    if not verify:
        columns = ("when", "who", "what", "result", "about")
        output.table(columns, map(_cells, entries), empty="no entries", spare=("result",))
    for path, report in reports.items():
        if verify or report.problem:
            color = "red" if report.problem else None
            click.secho(console.printable(_verdict(path, report)), fg=color, err=not verify)
    return int(tampered)


def _shown_path(path: Path, downloads: str) -> Path:
    """Return only the name of a downloaded log, because its directory is temporary."""
    return Path(path.name) if path.is_relative_to(downloads) else path


def _summary(path: Path, report: AuditReport) -> dict[str, object]:
    return {
        "log": path,
        "entries": report.count,
        "trimmed": report.trimmed,
        "key": report.key,
        "problem": report.problem,
        "gaps": report.gaps,
    }


def _cells(entry: AuditEntry) -> tuple[object, ...]:
    result = f"rejected: {entry.rejected}" if entry.rejected else "done"
    return output.when(entry.at), entry.who, entry.what, result, entry.about


def _verdict(path: Path, report: AuditReport) -> str:
    if report.problem:
        return f"{path}: CHECK FAILED: {report.problem}"
    count = f"{report.count - report.trimmed} entries"
    if report.trimmed:
        count += f" after the {report.trimmed} that `keep_audit` deleted"
    if report.gaps:
        return (
            f"{path}: {count}, none changed; signed by {report.key}. The coordinator was restored "
            f"from a backup, so entries may be missing before entry {', '.join(map(str, report.gaps))}"
        )
    return f"{path}: {count}, none changed, removed or cut off; signed by {report.key}"


def _download(operator: Path, directory: Path) -> dict[Path, Identity | None]:
    """Copy the coordinator's logs to ``directory``; map the current log's path to the operator's identity."""
    # Imported late, because reading a local log needs no MQTT client.
    from fleetfed.cli.options.control import connected
    from fleetfed.sdk.client.audit import download_audit_log
    from fleetfed.sdk.client.control import OperatorConfig

    connected(operator, lambda client: download_audit_log(client, directory))
    return {directory / LOG_FILE_NAME: Identity.load(OperatorConfig.load(operator).identity)}


def _find_logs(paths: tuple[Path, ...]) -> dict[Path, Identity | None]:
    """Return the current logs, each with the identity of its service, if that is known."""
    identities: dict[Path, Identity | None] = {}
    if not paths:
        raise ConfigError(
            "this directory contains neither coordinator.toml nor enroll.toml. Specify a configuration file or a log."
        )
    for path in paths:
        if path.suffix != ".toml":
            identities[path] = None
            continue
        # The configuration names a key, which can name a PKCS#11 library. Root would run that library's code.
        if owner := other_owner(path.absolute().parent):
            raise ConfigError(
                f"another account controls {path}, so root must not load it. Use `sudo -u '#{owner.st_uid}'`"
            )
        try:
            settings = toml_text.loads(path.read_text("utf-8-sig"))
            state = path.parent / settings["state"]
            identity = path.parent / settings["identity"]
        except (OSError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(f"{path} does not configure a coordinator or an enrollment service: {error}") from error
        identities[state / LOG_FILE_NAME] = Identity.load(identity)
    return identities
