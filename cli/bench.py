"""`fleetfed bench`: reproduce a paper's experiments in a simulated fleet."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.options.training import with_assignments
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras, plugins
from fleetfed.shared.system.files import write_atomic


@click.command(
    epilog=output.example(
        "fleetfed bench flox",
        "fleetfed bench wearables --data ADL_Dataset.zip",
        "fleetfed bench fedkeeper --data mnist.npz --table cnn",
    )
)
@click.argument("paper", type=click.Choice(["fedkeeper", "flox", "wearables"]))
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    help="Path of the downloaded dataset. If it is missing, download instructions are printed.",
)
@click.option("--table", "names", multiple=True, help="Produce only this table.  [default: all]")
@click.option("--model", help="Use a different model with the same input, specified as in `fleetfed simulate`.")
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="Override a setting of the federated runs, as in `fleetfed simulate`.",
)
@click.option(
    "--seed",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Random seed for the data, the initial weights and training.",
)
@click.option(
    "--out", type=click.Path(path_type=Path, file_okay=False), help="Output directory.  [default: runs/bench/PAPER]"
)
@output.json_option
def bench(
    paper: str,
    data: Path | None,
    names: tuple[str, ...],
    model: str | None,
    settings: tuple[str, ...],
    seed: int,
    out: Path | None,
    as_json: bool,
) -> None:
    """Reproduce a paper's experiments in a simulated fleet.

    FLoX and FedKeeper use the papers' settings, and also show the published results. They take from half an hour
    to several hours of CPU time. Wearables compares the fleet with central and local-only training.

    Each table is written as Markdown and as a plot. If a run is interrupted, repeat the command to resume it. See
    docs/benchmarks.md for the results.
    """
    # Check for the device package explicitly, because the coordinator's container image lacks it.
    extras.require("demo", "fleetfed.device", "matplotlib", purpose="a benchmark")
    from fleetfed.sdk.simulation.papers import measure, report, tables

    paper_spec = tables.PAPERS[paper]
    out = out or Path("runs") / "bench" / paper
    if unknown := set(names) - paper_spec.tables.keys():
        raise click.UsageError(f"{paper} has no table {min(unknown)}. Available tables: {', '.join(paper_spec.tables)}")
    changes = with_assignments({}, settings)
    if "seed" in changes:
        raise click.UsageError("set the seed with --seed so that it also applies to the data and the baselines")
    plugins.search_in(Path())
    data = data or Path(paper_spec.file)
    if not data.exists():
        raise ConfigError(f"{data} does not exist. Specify the dataset with --data. {paper_spec.download}")
    runner = measure.Bench(
        paper_spec.load(data, seed), out / "rows", seed=seed, show=lambda line: click.echo(line, err=True)
    )
    results = {}
    for name in names or paper_spec.tables:
        table = replace(paper_spec.tables[name], model=model or paper_spec.tables[name].model)
        if changes or model:
            table = replace(table, title=f"{table.title}; changed by --set or --model")
        results[name] = rows = runner.measure(table, changes)
        text = report.markdown(table, rows)
        write_atomic(out / f"{name}.md", text.encode())
        report.plot(table, rows, out / f"{name}.png")
        if not as_json:
            click.echo(f"\n{text}\nTable and plot: {out / name}.md, {out / name}.png\n")
    if as_json:
        output.print_json(results)
