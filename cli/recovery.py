"""`fleetfed coordinator backup`, `restore`, `catch-up` and `claim-store`: recover the coordinator's state."""

from __future__ import annotations

import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from fleetfed.cli import output
from fleetfed.shared.clock import format_time, unix_ms
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.errors import DirectoryInUseError
from fleetfed.shared.system import console, health
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
    from fleetfed.cloud_coordinator.coordinator.recovery.catch_up import CatchUpStatus

config_option = click.option(
    "--config",
    "-c",
    "config_path",
    type=click.Path(path_type=Path, dir_okay=False),
    default=Path("coordinator.toml"),
    show_default=True,
    help="Configuration file of the coordinator.",
)


def _load(config_path: Path) -> CoordinatorConfig:
    from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
    from fleetfed.shared.system import plugins

    plugins.search_in(config_path.parent)
    return CoordinatorConfig.load(config_path)


@click.command(epilog=output.example("fleetfed coordinator backup fleet.tar"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@config_option
@output.json_option
def backup(file: Path, config_path: Path, as_json: bool) -> None:
    """Back up the database, the models and the audit log to FILE.

    The coordinator can keep running. An existing FILE is replaced only if it is an earlier backup of this fleet, and
    only after the new backup is complete.
    """
    from fleetfed.cloud_coordinator.coordinator.recovery.backup import write_backup
    from fleetfed.cloud_coordinator.coordinator.runtime import explain_corrupt_state

    config = _load(config_path)
    with explain_corrupt_state(config):
        info = write_backup(config, file, now=unix_ms())
    if as_json:
        output.print_json({"file": file, **asdict(info)})
    else:
        console.print_lines(f"{file}: version {info.version}, round {info.round}, {file.stat().st_size:,} bytes")


@click.command(epilog=output.example("fleetfed coordinator restore fleet.tar"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@config_option
@output.json_option
def restore(file: Path, config_path: Path, as_json: bool) -> None:
    """Restore the backup in FILE.

    Stop the coordinator first. On its next start, it catches up with the fleet and then waits for `fleetfed round
    start`.
    """
    from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup

    info, replaced = restore_backup(_load(config_path), file, now=unix_ms())
    if as_json:
        output.print_json({"replaced": replaced, **asdict(info)})
        return
    console.print_lines(
        f"Restored the backup of {format_time(info.created)}: version {info.version}, round {info.round}.",
        *([f"The previous database is in {replaced}. It may hold versions that the backup lacks."] if replaced else []),
        f"Next: fleetfed coordinator run --config {config_path}",
    )


@click.command(
    name="catch-up",
    epilog=output.example(
        "fleetfed coordinator catch-up", "fleetfed coordinator catch-up --version 13 --round 12 --model model.tflite"
    ),
)
@config_option
@click.option(
    "--version",
    type=click.IntRange(1, 2**31 - 2),
    help="The fleet's latest model version. Needed if only the devices know it.",
)
@click.option(
    "--round", "last", type=click.IntRange(1, 10**7), help="The fleet's last round. Needed if only the devices know it."
)
@click.option(
    "--model",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="With --version: the model file to resume from. It must have a card in the same directory or keep the "
    "previous architecture.  [default: the latest model in the database]",
)
@click.option(
    "--wait",
    default=30.0,
    show_default=True,
    metavar="SECONDS",
    help="Seconds to wait for the broker and the gateways.",
)
@click.option("--task", default="", metavar="NAME", help="Task that the options and the report are about.")
@output.json_option
def catch_up(
    config_path: Path, task: str, version: int | None, last: int | None, model: Path | None, wait: float, as_json: bool
) -> None:
    """Catch up with the fleet's latest model and round after a restore.

    A running coordinator catches up automatically, and this command reports the result. If the coordinator is stopped,
    the command connects in its place, catches up and exits without starting a round.

    The model is fetched from the broker or a gateway. If neither has it, get the version and round from
    `fleetfed-device status`, and the model file from a device's state/models directory.
    """
    from fleetfed.cloud_coordinator.coordinator.catch_up_command import CatchUpOnce, CatchUpOverrides
    from fleetfed.cloud_coordinator.coordinator.runtime import run_coordinator

    if model and not version:
        raise click.UsageError("--model needs --version. Specify the fleet's latest version.")
    config = _load(config_path)
    task = "" if task == DEFAULT_TASK_NAME else task
    try:
        run_coordinator(
            config, lambda: CatchUpOnce(config, overrides={task: CatchUpOverrides(version, last, model)}, wait=wait)
        )
        wait = 0
    except DirectoryInUseError:
        if version or last:
            raise
    result, version, last = _await_status(config.for_task(task).state / "status.json", wait)
    if result["waiting_for"]:
        raise CommandFailedError(
            f"the coordinator has not caught up yet: it is still waiting for {result['waiting_for']}"
        )
    if as_json:
        output.print_json({**result, "version": version, "round": last})
        return
    step_lines = [f"{step[0].upper()}{step[1:]}." for step in result["steps"]]
    console.print_lines(
        *(step_lines or ["Neither the broker nor a connected gateway has anything newer than the database."]),
        f"The coordinator is at version {version}, round {last}.",
        *([f"Rounds are paused: {result['paused']}."] if result["paused"] else []),
    )


def _await_status(path: Path, wait: float) -> tuple[CatchUpStatus, int, int]:
    """Return the coordinator's progress, version and round once it has caught up, or after ``wait`` seconds."""
    deadline = time.monotonic() + wait
    while time.monotonic() < deadline and (not path.exists() or health.read(path)["catch_up"]["waiting_for"]):
        time.sleep(0.2)
    status = health.read(path)
    return status["catch_up"], status["model_version"], status["round"]


@click.command(epilog=output.example("fleetfed coordinator claim-store"))
@config_option
@output.json_option
def claim_store(config_path: Path, as_json: bool) -> None:
    """Let this database delete old model files.

    Only the database that owns the stored files deletes them. Run this command after you have replaced that database
    for good, and stop the coordinator first. Its next start deletes every model file that this database does not know.
    """
    from fleetfed.cloud_coordinator.coordinator.recovery import backup

    backup.claim_store(_load(config_path))
    if as_json:
        output.print_json({"claimed": True})
    else:
        print("This database owns the stored objects. The next start deletes those that it does not know.")
