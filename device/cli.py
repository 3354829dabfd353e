"""The command line ``fleetfed-device``: run a device, check it, pause it, label its inputs, or show its status.

Exit codes: 0 for success, 2 for an invalid configuration, 3 for a corrupt or unwritable state directory, and 1 for any
other failure.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from fleetfed.shared.clock import Milliseconds, format_time, unix_ms
from fleetfed.shared.errors import ConfigError, FleetFedError, StorageError
from fleetfed.shared.system import console, layout, memory
from fleetfed.shared.system.files import DISK, reject_root
from fleetfed.shared.system.logs import (
    LOG_FORMATS,
    LOG_LEVELS,
    LogFormat,
    LogLevel,
    configure_logging,
    set_log_identity,
)
from fleetfed.shared.system.on_demand import DEFAULT_WAIT_FOR_SERVICES_SECONDS, WAIT_HELP
from fleetfed.shared.system.suggestions import SuggestingParser

if TYPE_CHECKING:
    from fleetfed.device.config import DeviceConfig
    from fleetfed.shared.trust.identity import Identity

Command = Callable[[argparse.Namespace], int]
"""Runs a command and returns the exit code."""

_MAIN_HELP_EPILOG: Final = """example:
  sudo fleetfed join INVITATION --data /srv/data.npz    # sets up a new device
  fleetfed-device check --config device.toml
  fleetfed-device run --config device.toml
  fleetfed-device status --config device.toml --healthy

device.toml:
  identity = "identity"            # directory from `fleetfed join`
  state = "state"                  # must persist across restarts
  [broker]
  host = "broker.example.org"
  [data]
  path = "data.npz"                # arrays x and y; also accepts CSV and IDX files
"""

_RENEW_HELP_EPILOG: Final = """examples:
  fleetfed-device renew --identity identity                   # for a timer; renews only when it is due
  fleetfed-device renew --identity identity --request d.request
  fleetfed-device renew --identity identity --response d.answer

A renewal is due after half of the certificate's lifetime.
A running device renews its certificate automatically."""


@console.exit_quietly
def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; return its exit code."""
    if arguments is None:
        arguments = sys.argv[1:]
    options = make_parser().parse_args(arguments)
    command: Command = options.command
    try:
        if "config" in options and options.config is None and not getattr(options, "directory", None):
            options.config = _joined_settings()
            if command in (_check, _status) and not os.geteuid() and (layout.CONFIG_DIRECTORY / "device").is_dir():
                _continue_in_sandbox(options, arguments)
        return command(options)
    except ConfigError as error:
        console.print_error("fleetfed-device", error)
        return 2
    except StorageError as error:
        console.print_error("fleetfed-device", error)
        return 3
    except BrokenPipeError:
        raise
    except (FleetFedError, OSError, MemoryError) as error:
        console.print_error("fleetfed-device", f"{type(error).__name__}: {error}")
        return 1


def _joined_settings() -> Path:
    """Return the ``device.toml`` that `fleetfed join` has written."""
    path = layout.DEVICE_SETTINGS_FILE
    if not os.path.isdir(path.parent):
        layout.reject_prepared_image()
        raise ConfigError(
            f"no device has joined in {layout.STATE_DIRECTORY}. Run `fleetfed join`, or pass --config FILE"
        )
    if not os.access(path.parent, os.R_OK):
        raise ConfigError(f"cannot read {path.parent}: permission denied. Run this command with sudo")
    return path


def _continue_in_sandbox(options: argparse.Namespace, arguments: Sequence[str]) -> NoReturn:
    if getattr(options, "model", None):
        raise ConfigError("the device's sandbox may hide the file of --model. Run this with `sudo -u fleetfed-device`")
    command = [sys.executable, "-P", "-m", "fleetfed.cli.join.device_command", *arguments]
    os.execv(command[0], command)  # noqa: S606 - our own program


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = SuggestingParser(
        prog="fleetfed-device",
        description="Train the fleet's model on this device's data. The examples never leave the device.",
        epilog=_MAIN_HELP_EPILOG,
        formatter_class=raw,
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def add(
        name: str, function: Callable[[argparse.Namespace], int], text: str, examples: str
    ) -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=text, epilog=examples, formatter_class=raw)
        command.set_defaults(command=function)
        return command

    run = add(
        "run",
        _run,
        "connect to the broker and take part in rounds until stopped",
        "example: fleetfed-device run --config device.toml\n"
        "         fleetfed-device run --config device.toml --once    # from cron or a systemd timer\n"
        "         fleetfed-device run --config devices/*/device.toml",
    )
    run.add_argument(
        "--once",
        action="store_true",
        help="take part in the open round, if any, and exit (exit code 1 if the broker is unreachable)",
    )
    run.add_argument(
        "--wait",
        type=float,
        default=DEFAULT_WAIT_FOR_SERVICES_SECONDS,
        metavar="SECONDS",
        help=f"with --once: {WAIT_HELP} (default: {DEFAULT_WAIT_FOR_SERVICES_SECONDS:g})",
    )
    run.add_argument("--log-level", choices=LOG_LEVELS, help="override run.log_level")
    run.add_argument("--log-format", choices=LOG_FORMATS, help="override run.log_format")
    check = add(
        "check",
        _check,
        "check the configuration, identity and data, and train one test step",
        "example: fleetfed-device check --config device.toml --model digits.tflite",
    )
    check.add_argument(
        "--listen", type=float, default=10.0, metavar="SECONDS", help="time to listen to sensor topics (default: 10)"
    )
    exclusive = check.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--trial",
        action="store_true",
        help="run an upgrade's trial of each job instead, and print the problems as JSON (exit code 0)",
    )
    exclusive.add_argument(
        "--model",
        type=Path,
        metavar="FILE",
        help="check the data against this .tflite file and the .card file next to it; no identity is needed",
    )
    status = add(
        "status",
        _status,
        "show the status of the device",
        "example: fleetfed-device status --config device.toml --json",
    )
    status.add_argument("--json", action="store_true", help="print the full status as JSON")
    status.add_argument(
        "--healthy",
        action="store_true",
        help="exit with 0 if the device is running, connected and able to do its jobs; otherwise with 1",
    )
    run.add_argument(
        "--config",
        type=Path,
        required=True,
        nargs="+",
        action="extend",
        metavar="FILE",
        help="path to device.toml; pass several files to run several devices in one process",
    )
    pause = add(
        "pause",
        _pause,
        "stop taking part in rounds; the device still receives new models",
        "example: fleetfed-device pause --config device.toml\n"
        "         fleetfed-device pause --config device.toml --until 2040-01-10T08:00",
    )
    pause.add_argument(
        "--until",
        type=_future_time,
        default=0,
        metavar="TIME",
        help="resume automatically at this date or time, in ISO 8601 format (default time zone: local)",
    )
    resume = add(
        "resume",
        _resume,
        "consent to taking part in rounds, and end a pause",
        "example: fleetfed-device resume --config device.toml",
    )
    label = add(
        "label",
        _label,
        "serve a page on which a person labels this device's inputs",
        "example: fleetfed-device label /srv/examples\n         fleetfed-device label --config device.toml",
    )
    label.add_argument(
        "directory",
        type=Path,
        nargs="?",
        help="the application's Examples, or a directory with .inbox (default: data.path)",
    )
    label.add_argument(
        "--model",
        type=Path,
        metavar="PATH",
        help="the release directory or built model file that names the classes (default: the device's)",
    )
    label.add_argument("--port", type=int, default=8790, help="port on 127.0.0.1; 0 picks a free one (default: 8790)")
    for command in (check, status, pause, resume, label):
        command.add_argument(
            "--config", type=Path, metavar="FILE", help="path to device.toml (default: that of the joined device)"
        )
    for command in (check, status, label):
        command.add_argument("--task", metavar="NAME", help="only this task, on a device that trains several models")
    add("tpm", _tpm, "print the TPM's public identity, for an invitation", "example: fleetfed-device tpm > d-7.tpm")
    renew = add("renew", _renew, "renew the device certificate", _RENEW_HELP_EPILOG)
    renew.add_argument("--force", action="store_true", help="renew even if the renewal is not due yet")
    renew.add_argument("--identity", type=Path, required=True, metavar="DIR", help="the identity directory")
    renew.add_argument(
        "--request", type=Path, metavar="FILE", help="write the request to this file instead of sending it"
    )
    renew.add_argument("--response", type=Path, metavar="FILE", help="read the service's response from this file")
    renew.add_argument(
        "--proxy",
        default="",
        metavar="URL",
        help="proxy to connect through, as http://[USER@]HOST:PORT or socks5://[USER@]HOST:PORT",
    )
    renew.add_argument("--proxy-password-file", type=Path, metavar="FILE", help="file that contains the proxy password")
    return parser


def _tpm(_: argparse.Namespace) -> int:
    # Each command imports its own modules, so that a running device does not hold the others in memory.
    from fleetfed.shared.keystore import tpm

    print(tpm.describe(), end="")
    return 0


def _renew(options: argparse.Namespace) -> int:
    from fleetfed.device.enrollment.commands import renew_device

    return renew_device(options)


def _load_config(path: Path, *, for_data: bool = False) -> DeviceConfig:
    memory.configure_allocator(reuse=True)
    from fleetfed.device import config
    from fleetfed.shared.system import plugins

    # Sensors, processing functions and trainers may be in the same directory as device.toml.
    plugins.search_in(path.parent)
    return config.load(path, for_data=for_data)


def _load_identity(config: DeviceConfig) -> Identity:
    from fleetfed.shared.trust.certificates import Role
    from fleetfed.shared.trust.identity import Identity

    return Identity.load(config.identity, role=Role.DEVICE)


def _run(options: argparse.Namespace) -> int:
    if len(options.config) > 1:
        return _run_several(options)
    config = _load_config(options.config[0])
    log_format = options.log_format or config.run.log_format
    configure_logging("device", options.log_level or config.run.log_level, log_format=log_format)
    from fleetfed.device.run_command import DeviceProcess, open_trainers

    # The order matters: a fork must not inherit keys.
    with open_trainers(config, options.config[0].parent, fork=True) as trainers:
        DeviceProcess(once=options.once, wait=options.wait).run(options.config[0], set_log_identity, trainers)
    return 0


def _run_several(options: argparse.Namespace) -> int:
    memory.configure_allocator(reuse=True)
    configure_logging("device", options.log_level or LogLevel.INFO, log_format=options.log_format or LogFormat.TEXT)
    from fleetfed.device.run_command import DeviceProcess

    failed = DeviceProcess(once=options.once, wait=options.wait).run_several(options.config)
    if failed:
        console.print_error(
            "fleetfed-device", f"these devices failed (see the log for details): {', '.join(map(str, failed))}"
        )
    return 1 if failed else 0


def _check(options: argparse.Namespace) -> int:
    configure_logging("device", "warning")
    # The settings can load code from their own directory, and that code must not run as root.
    reject_root(options.config.absolute().parent, f"run the settings in {options.config}")
    config = _load_config(options.config, for_data=options.trial or options.model is not None)
    reject_root(config.state, f"load the models in {config.state}")
    if options.trial:
        return _print_trial(config, options.task)
    # Imported late, after the directory of the user's modules was added to the search path.
    from fleetfed.device.check import check, check_model
    from fleetfed.device.storage.ledger import Ledger

    for name, task in _iterate_tasks(config, options, only_one=options.model is not None):
        if options.model:
            lines = check_model(task, options.model, listen=options.listen)
        else:
            ledger = Ledger(config.state / "ledger", disk=DISK) if name else None
            lines = check(task, replace(_load_identity(config), task=name), ledger=ledger, listen=options.listen)
        for text in lines:
            console.print_lines(*text.split("\n"))
    return 0


def _print_trial(config: DeviceConfig, only_task: str | None) -> int:
    from fleetfed.device.trial import run_trial

    # The device of a dry run must not notify systemd on behalf of the unit that runs this command.
    os.environ.pop("NOTIFY_SOCKET", None)
    # What the user's code and the runtimes print must not mix with the JSON.
    with open(os.dup(1), "w") as output:
        os.dup2(2, 1)
        try:
            problems = {
                display_name: run_trial(task, name)
                for display_name, (name, task) in _select_tasks(config, only_task).items()
            }
        finally:
            sys.stdout.flush()
            os.dup2(output.fileno(), 1)
        print(console.to_json(problems), file=output)
    return 0


def _label(options: argparse.Namespace) -> int:
    from fleetfed.device import config
    from fleetfed.device.labeling import command
    from fleetfed.shared.data.config import DataConfig
    from fleetfed.shared.system.state_directory import task_directory

    if options.config is None:
        # The application's user can read the release, but not the device's settings.
        data, state = DataConfig(), task_directory(layout.STATE_DIRECTORY, options.task or "")
    else:
        reject_root(options.config.absolute().parent, f"use the settings in {options.config}")
        (_, task), *others = _select_tasks(config.load(options.config), options.task).values()
        if others:
            raise ConfigError("the device has several tasks. Choose one with --task")
        data, state = task.data, task.state
    card = command.read_card(options.model) if options.model else command.card_of_device(state)
    command.serve(replace(data, path=options.directory or data.path), card, options.port)
    return 0


def _future_time(text: str) -> Milliseconds:
    try:
        time_ms = round(datetime.fromisoformat(text).timestamp() * 1000)
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError(f"expected a time such as 2040-01-10T08:00, found {text!r}") from None
    if time_ms <= unix_ms():
        raise argparse.ArgumentTypeError(f"{text} is in the past: this machine's clock reads {format_time(unix_ms())}")
    return time_ms


def _load_for_consent(path: Path) -> DeviceConfig:
    from fleetfed.device import config

    if path.absolute().is_relative_to(layout.CONFIG_DIRECTORY):
        # Relative paths must resolve from the device's own directory, or the device would never see the pause.
        path = layout.DEVICE_SETTINGS_FILE
    reject_root(path.absolute().parent, f"use the settings in {path}")
    settings = config.load(path)
    reject_root(settings.consent_file.parent, f"write to {settings.consent_file.parent}")
    return settings


def _pause(options: argparse.Namespace) -> int:
    from fleetfed.device.participation import consent

    settings = _load_for_consent(options.config)
    consent.pause(settings.consent_file, until=options.until)
    console.print_lines(f"paused: {_why_paused(settings)}")
    return 0


def _resume(options: argparse.Namespace) -> int:
    from fleetfed.device.participation import consent

    consent.resume(_load_for_consent(options.config).consent_file, now=unix_ms())
    print("resumed: the device may take part in rounds")
    return 0


def _why_paused(config: DeviceConfig) -> str:
    from fleetfed.device.participation.consent import pause_reason

    return pause_reason(config.consent_file, required=config.consent.required, now=unix_ms())


def _iterate_tasks(
    config: DeviceConfig, options: argparse.Namespace, *, only_one: bool = False
) -> Iterator[tuple[str, DeviceConfig]]:
    """Yield the name and the settings of each task that ``--task`` selects, after a heading if there are several."""
    selected = list(_select_tasks(config, options.task).items())[: 1 if only_one else None]
    for display_name, task in selected:
        if len(selected) > 1:
            console.print_lines(f"[{display_name}]")
        yield task


def _select_tasks(config: DeviceConfig, only_task: str | None) -> dict[str, tuple[str, DeviceConfig]]:
    """Return the name and the settings of one task or of all tasks, keyed by display name."""
    from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

    tasks = {name or DEFAULT_TASK_NAME: (name, task) for name, task in config.joined().items()}
    if only_task is None:
        return tasks
    if only_task not in tasks:
        raise ConfigError(f"the device has not joined the task {only_task}. Its tasks are: {', '.join(tasks)}")
    return {only_task: tasks[only_task]}


def _status(options: argparse.Namespace) -> int:
    from fleetfed.device import config

    reject_root(options.config.absolute().parent, f"use the settings in {options.config}")
    settings = config.load(options.config)
    reject_root(settings.state, f"read the status in {settings.state}")
    tasks = _iterate_tasks(settings, options, only_one=options.json)
    show = (
        _report_health if options.healthy else partial(_show_status, paused=_why_paused(settings), as_json=options.json)
    )
    return max(show(task.state / "status.json") for _, task in tasks)


def _show_status(path: Path, *, paused: str, as_json: bool) -> int:
    from fleetfed.shared.system import health

    text = _read(path)
    try:
        # A stopped device has not seen the owner's latest decision.
        status = health.with_disk_problem(json.loads(text), path) | {"paused": paused}
        if as_json:
            print(console.to_json(status))
        else:
            console.print_lines(*_status_lines(status))
    except (ValueError, KeyError, TypeError) as error:
        raise StorageError(
            f"{path} is corrupt ({error}). The device rewrites the file at the next status change"
        ) from error
    return 0


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig", errors="replace")
    except FileNotFoundError:
        raise ConfigError(f"{path} does not exist yet. Start the device with `fleetfed-device run`") from None
    except PermissionError as error:
        raise ConfigError(f"{path}: {error.strerror}. Run this command as the device's user") from None


def _report_health(path: Path) -> int:
    from fleetfed.device.reporting.status import MAX_AGE_SECONDS
    from fleetfed.shared.system import health

    return health.report(
        lambda: health.with_disk_problem(health.read(path), path), now=unix_ms(), max_age_seconds=MAX_AGE_SECONDS
    )


def _status_lines(status: dict[str, Any]) -> list[str]:
    from fleetfed.device.reporting.status import privacy_line
    from fleetfed.shared.system import health

    if "wire" not in status:
        # The device has never been able to open its state directory.
        return [f"problem    {status['not_ready_reason']}"]
    wire = status["wire"]
    problems = [health.find_dead_process(status), status.get("not_ready_reason"), status.get("not_ready")]
    model = f"version {status['model_version']}, {status['model_sha256'][:12]}" if status["model_version"] else "none"
    lines = [
        f"device     {status['id']} ({status['software']}, pid {status['pid']})",
        f"state      {status['state']}",
        *([f"paused     {status['paused']}"] if status.get("paused") else []),
        *(f"problem    {text}" for text in dict.fromkeys(problems) if text),
        f"model      {model}",
        *_release_lines(status.get("release", {})),
        f"traffic    {wire['sent']} bytes sent, {wire['received']} received",
        f"memory     {status['rss_mb_max']} MB peak per process",
        f"privacy    {privacy_line(status.get('privacy', {}))}",
        f"trust      {_describe_trust(status.get('trust', {}), status.get('updated', 0))}",
        f"rejected   {', '.join(f'{k} {v}' for k, v in status['rejected'].items()) or 'nothing'}",
    ]
    lines += [
        f"sensors    {status[key]}" for key in ("sensor_broker", "sensor_input", "sensor_store") if status.get(key)
    ]
    if status.get("clock"):
        lines.append(f"clock      {status['clock']}")
    lines += [f"quota      {status['quota']}"] if status.get("quota") else []
    lines += [f"warning    {text}" for text in (*status.get("certificates", []), *status.get("policy_gaps", []))]
    for row in status["rounds"][-10:]:
        seconds = max(row["train_ended"] - row["train_started"], 0) / 1000
        lines.append(
            f"round {row['round']:<5} {row.get('result') or row['outcome']}, {row['steps']} steps in {seconds:.1f} s, "
            f"loss {row['loss']:.4f}, {row['update_bytes']} bytes"
        )
        if row.get("detail"):
            lines.append(f"           {row['detail']}")
    return lines


def _release_lines(release: dict[str, Any]) -> list[str]:
    """Return the lines on the released version: why it is not the latest, and whether it has personal layers."""
    if not release:
        return []
    version = release["version"]
    detail = f"; {release['detail']}" if release["detail"] else ""
    personal = [f"personal   {release['personal']}"] if release.get("personal") else []
    return [f"released   {f'version {version}' if version else 'no version yet'}{detail}", *personal]


def _describe_trust(trust: dict[str, Any], now: Milliseconds) -> str:
    """Describe the state of the trust metadata."""
    if not trust:
        return "not reported yet"
    hours = (trust["expires"] - now) / 3_600_000
    validity = "NOT CURRENT: the device sends no updates" if trust["stale"] else f"current for {hours:.1f} hours"
    return "; ".join([f"policy {trust['policy']}, {validity}", *trust["warnings"]])


if __name__ == "__main__":
    sys.exit(main())
