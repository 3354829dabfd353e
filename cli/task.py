"""The commands ``fleetfed task``: train several models in one fleet."""

from __future__ import annotations

from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import ask, control_options, operator_config
from fleetfed.cli.options.model_files import imported
from fleetfed.shared.control import commands


@click.group(epilog=output.example("fleetfed task add camera", "fleetfed round start --task camera --rounds 20"))
def task() -> None:
    """Train several models in one fleet.

    Each task has its own model, rounds and releases. Other commands select one with --task. Without that option, they
    use the task called default.
    """


@task.command(name="list", epilog=output.example("fleetfed task list --json"))
@control_options
@output.json_option
def list_(config: Path, timeout: float, as_json: bool) -> None:
    """List the tasks with their state, round and model version."""
    listing = ask(config, commands.ListTasks(), timeout=timeout)
    if as_json:
        output.print_json(listing)
        return
    output.table(
        ("task", "state", "round>", "version>", "released>", "devices>"),
        [(row.name, row.state, row.round, row.version, row.released, row.devices) for row in listing.tasks],
    )


@task.command(epilog=output.example("fleetfed task add camera --model camera.tflite"))
@click.argument("name")
@click.option(
    "--model",
    type=click.Path(path_type=Path, dir_okay=False),
    help="First model of the task: a file or a built-in model, as for `fleetfed model publish`.",
)
@control_options
@output.json_option
def add(name: str, model: Path | None, config: Path, timeout: float, as_json: bool) -> None:
    """Add a task. Devices join it with a [tasks.NAME] table in device.toml.

    The coordinator and the gateways reconnect to serve it. Open rounds continue.
    """
    from fleetfed.sdk.fleet import Fleet

    with imported(model) as source:
        added = Fleet(operator_config(config), timeout=timeout).add_task(name, source)
    if as_json:
        output.print_json({"task": name})
        return
    status = added.status()
    if status.get("nothing_to_train"):
        print(f"Added the task {name}. Its detector needs no rounds")
    else:
        step = "round start" if status["version"] else "model publish FILE"
        print(f"Added the task {name}. Next: fleetfed {step} --task {name}")


@task.command(epilog=output.example("fleetfed task remove camera"))
@click.argument("name")
@control_options
@output.json_option
def remove(name: str, config: Path, timeout: float, as_json: bool) -> None:
    """Stop a task. Devices keep its last release, and adding it again resumes it."""
    ask(config, commands.RemoveTask(name=name), timeout=timeout)
    if as_json:
        output.print_json({"task": name})
    else:
        print(f"Removed the task {name}. Its model and history are kept.")
