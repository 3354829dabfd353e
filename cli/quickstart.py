"""`fleetfed quickstart`: train your own model on your own data in a local fleet."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from fleetfed.cli import local_fleet, output
from fleetfed.cli.options.common import directory_option
from fleetfed.cli.options.data import compare_option, reading_options
from fleetfed.cli.options.model_files import (
    batch_size_option,
    describing_options,
    low_score_option,
    reject_if_built,
    source_options,
)
from fleetfed.shared.system.output import command_name

_DEFAULT_DIRECTORY: Final = Path("fleet")
_RESUME_OPTIONS: Final = ("rounds", "keep", "allow_low_score", "as_json")


@click.command(
    epilog=output.example(
        "fleetfed quickstart cnn.keras recordings/ --compare",
        "fleetfed quickstart mymodel.py:net table.csv --label-column humidity --ignore time --devices 5",
        "fleetfed quickstart wrist recordings/ --rounds 50 --keep",
        "fleetfed quickstart --rounds 10",
    )
)
@click.argument("model", required=False, default="")
@click.argument("data", required=False, default="")
@source_options
@batch_size_option
@describing_options
@low_score_option
@reading_options
@click.option(
    "--pooling/--no-pooling",
    default=True,
    help="Whether a fifth of the devices' files may be pooled as a validation set. Without one, the devices score the "
    "model on their own held-out examples.",
)
@compare_option
@directory_option(str(_DEFAULT_DIRECTORY), "Directory of the fleet. Existing files are not replaced.")
@local_fleet.fleet_options(gateways=1)
def quickstart(
    model: str,
    data: str,
    loss: str | None,
    objective: str | None,
    batch_size: int | None,
    directory: Path,
    **options: Any,
) -> int:
    """Train your own model on your own data in a local fleet.

    MODEL is an ordinary .tflite file or one from `fleetfed model build`, a .keras file, file.py:function, the name of
    a built-in model, or a .toml file that describes sensor channels. DATA may then hold a log for each device.

    DATA is a directory with one file or subdirectory per device. It can also be a single file, or a directory of images
    or audio files by class, which is partitioned among the devices. See docs/how-to/data.md for the formats.
    If the directory contains validation.npz, that file is the validation set. Otherwise, a fifth of the data is
    held out. If the scale of the inputs or regression targets is far from 1, standardization is added to an untrained
    Keras model that lacks it.

    The fleet's keys and configuration are kept in --dir. Run the command without MODEL and DATA to resume training,
    with the examples that DATA has by then.
    """
    from fleetfed.sdk.data.device_files import is_per_device
    from fleetfed.sdk.local.layout import FleetDirectory

    if bool(model) != bool(data):
        raise click.UsageError("specify both MODEL and DATA to create a fleet, or omit both to resume the one in --dir")
    if not model:
        return _resume(directory, **{name: options[name] for name in _RESUME_OPTIONS})
    if directory.exists() and any(directory.iterdir()) and not FleetDirectory(directory).unfinished:
        raise click.UsageError(
            f"{directory} already exists. Choose a different --dir, or omit MODEL and DATA to resume that fleet."
        )
    if not (options["pooling"] or is_per_device(Path(data))):
        raise click.UsageError("--no-pooling requires DATA to be a directory with one file per device")
    reject_if_built(model, loss, objective)
    build = {"loss": loss, "objective": objective, "batch_size": batch_size}
    build |= {name: options.pop(name) for name in ("class_names", "columns", "sample_rate")}
    resume_command = (
        f"{command_name()} quickstart --keep{'' if directory == _DEFAULT_DIRECTORY else f' --dir {directory}'}"
    )
    next_steps = (
        (resume_command, "resume training and keep the fleet running"),
        (f"--config {directory / 'operator.toml'}", "add this to commands for that running fleet, such as a promotion"),
        ("docs/tutorials/your-model.md", "export the model, publish a new one, add real devices"),
    )
    return local_fleet.train(
        next_steps, model=model, build=build, data=data, directory=directory, lasting=True, **options
    )


def _resume(directory: Path, rounds: int, *, keep: bool, allow_low_score: bool, as_json: bool) -> int:
    from fleetfed.sdk.local.resume import resume_run

    context = click.get_current_context()
    for option in context.command.params:
        is_explicit = context.get_parameter_source(option.name or "") is click.core.ParameterSource.COMMANDLINE
        if is_explicit and option.name not in ("directory", *_RESUME_OPTIONS):
            raise click.UsageError(f"{option.opts[0]} applies only to a new fleet. Omit it, or specify MODEL and DATA.")
    resume = partial(resume_run, directory, rounds, keep=keep, allow_low_score=allow_low_score)
    return local_fleet.run(resume, directory, as_json=as_json)
