"""`fleetfed simulate`: train a model in a fleet of simulated devices."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from fleetfed.cli import output
from fleetfed.cli.model_files import describing_options, imported, low_score_option
from fleetfed.cli.options import reject_partitioning
from fleetfed.cli.round import add_setting
from fleetfed.shared.system import extras, plugins
from fleetfed.shared.system.console import printable


@click.command(
    epilog=output.example(
        "fleetfed simulate digits digits --devices 50 --rounds 20 --set epochs=5",
        "fleetfed simulate cnn.keras recordings --set fraction=0.2 --set server=momentum --out cnn.tflite",
    )
)
@click.argument("model")
@click.argument("data")
@click.option("--rounds", type=click.IntRange(1), default=10, show_default=True, help="Number of rounds.")
@click.option(
    "--devices",
    type=click.IntRange(1),
    default=10,
    show_default=True,
    help="Number of simulated devices, if DATA is one file.",
)
@click.option(
    "--partition",
    "scheme",
    type=click.Choice(["dirichlet", "shards", "iid"]),
    default="dirichlet",
    help="Partitioning scheme.",
)
@click.option(
    "--seed",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Random seed. The same seed produces the same model.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="Override a [rounds] setting, or choose the server optimizer with server=NAME.",
)
@click.option("--out", type=click.Path(path_type=Path, dir_okay=False), help="Output file for the trained model.")
@click.option(
    "--checkpoint",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Checkpoint file. Repeat the command to resume an interrupted run, or raise --rounds to continue training.",
)
@describing_options
@low_score_option
@output.json_option
def simulate(
    model: str,
    data: str,
    rounds: int,
    devices: int,
    scheme: str,
    seed: int,
    settings: tuple[str, ...],
    out: Path | None,
    checkpoint: Path | None,
    allow_low_score: bool,
    as_json: bool,
    **described: Any,
) -> None:
    """Train MODEL on DATA in a simulated fleet, in a single process.

    MODEL is the name of a built-in model, a .keras file, a .tflite file, or a .toml file that describes channels. DATA
    is `digits`, a file, or a directory with one file, log or subdirectory per device. Part of the data is used as the
    validation set, except of logs and for detectors.
    """
    # The coordinator's image does not include the device package.
    extras.require("demo", "fleetfed.device", purpose="a simulation")
    from fleetfed.models import tflite_source
    from fleetfed.models.assembly.built import describe_model
    from fleetfed.sdk import models
    from fleetfed.sdk.data import datasets
    from fleetfed.sdk.data.sources import DataSource
    from fleetfed.sdk.simulation import simulate as simulation

    given: dict[str, Any] = {}
    for text in settings:
        add_setting(given, text)
    plugins.search_in(Path())
    datasets.require(data)
    reject_partitioning(data)
    if out is not None and out.exists() and tflite_source.is_ordinary(model) and out.samefile(model):
        raise click.UsageError(f"--out would overwrite {model}, the file that is imported. Choose another name")
    first = DataSource(datasets.first_source(data))
    with imported(model, lambda: models.targets_of(first), **described) as source:
        start = models.as_run(source, seed=seed, data=first)
    if out is not None and out.suffix != start.card.suffix:
        raise click.UsageError(f"--out must end in {start.card.suffix}")
    start = replace(start, card=datasets.name_columns(start.model, describe_model(start.card, **described), data, None))
    partition = datasets.load(data, datasets.PartitionConfig(devices=devices, scheme=scheme, seed=seed), start.card)
    for note in partition.notes:
        click.echo(f"Warning: {printable(note)}", err=True)
    validation, *parts = (each.arrays for each in (partition.validation, *partition.devices))
    arguments: dict[str, Any] = {
        "rounds": rounds,
        "validation": validation if len(partition.validation) else None,
        "checkpoint": checkpoint,
        "seed": seed,
        "allow_low_score": allow_low_score,
        "progress": not as_json,
    } | given
    path = Path(data)
    named = dict(zip(datasets.files(path), parts, strict=True)) if datasets.is_per_device(path) else parts
    run = simulation.simulate(start, named, **arguments)
    facts = {"sha256": run.sha256} | ({} if out is None else {"file": str(run.save(out))})
    if as_json:
        output.print_json(facts | {"history": run.history})
    else:
        output.pairs(facts)
