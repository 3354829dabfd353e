"""`fleetfed track`: mirror a running fleet into an experiment tracker."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from time import sleep

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import connected, control_options
from fleetfed.sdk.mlflow_tracking import MirrorResult, MLflowMirror
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError
from fleetfed.shared.system import console


@click.group(epilog=output.example("fleetfed track mlflow wrist --tracking-uri http://localhost:5000"))
def track() -> None:
    """Mirror rounds and releases into MLflow."""


@track.command(
    epilog=output.example(
        "fleetfed track mlflow wrist --tracking-uri http://localhost:5000",
        "fleetfed track mlflow wrist --tracking-uri sqlite:///mlflow.db --once",
    )
)
@click.argument("name")
@click.option("--tracking-uri", default="", help="MLflow's tracking store.  [default: MLFLOW_TRACKING_URI]")
@click.option("--once", is_flag=True, help="Copy what is new, and exit.")
@click.option(
    "--interval", type=click.FloatRange(1), default=30.0, show_default=True, help="Seconds between two updates."
)
@control_options
@output.json_option
def mlflow(
    name: str, tracking_uri: str, once: bool, interval: float, config: Path, timeout: float, as_json: bool
) -> None:
    """Mirror rounds into an MLflow run, and releases into the model registry.

    NAME is the name of the experiment, the run and the registered model. The aliases `active` and `canary` follow the
    releases. The command changes nothing in the fleet. After a restart, it continues where it stopped.
    """
    mirror = MLflowMirror(name, partial(connected, config, timeout=timeout), tracking_uri=tracking_uri)
    _show(mirror.update(), as_json)
    while not once:
        sleep(interval)
        try:
            mirrored = mirror.update()
        except (NoAnswerError, CommandFailedError) as error:
            console.print_error("fleetfed", f"{error}. Retrying in {interval:g} s")
        else:
            if mirrored.rounds or mirrored.releases:
                _show(mirrored, as_json)


def _show(mirrored: MirrorResult, as_json: bool) -> None:
    if as_json:
        output.print_json(mirrored, indent=None)
        return
    releases, lost = (", ".join(map(str, versions)) for versions in (mirrored.releases, mirrored.not_kept))
    skipped = f". Skipped, because their files are no longer kept: {lost}" if lost else ""
    console.print_lines(
        f"MLflow run {mirrored.run_id}: new rounds: {mirrored.rounds}, new releases: {releases or 'none'}{skipped}"
    )
