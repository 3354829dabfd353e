"""Eight public Keras projects: FleetFed with default settings, plain float32 FedAvg in Keras, and a constant answer.

DIRECTORY has ``projects/NAME.npz``. The control shares no code with FleetFed, but gets the same:

- initial weights, optimizer, batch size, epochs and class weights;
- training examples, which are those that FleetFed's devices do not hold out;
- standardization of the inputs and the targets, where FleetFed chose one.

The control has neither FleetFed's momentum at the server nor its cooldown.

A row runs in its own process, which is killed after 15 CPU minutes. If FleetFed has used half of that time, both sides
end at that round. A row fails if FleetFed has less than 90 % of the control's gain over the trivial score. A control
without a gain is reported, and judges nothing. Sizes are per device, of the largest round, without headers.

    python -m bench.learning.projects DIRECTORY
    python -m bench.learning.projects DIRECTORY wifi speech --rounds 2
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import signal
import sys
import time
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.support.fedavg import Array, Examples
from bench.support.public_projects import PROJECTS, Metric, Project
from fleetfed import simulate
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.run import Run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import Input, ModelCard, Output

MAX_CPU_SECONDS: Final = 15 * 60
MIN_SHARE_OF_GAIN: Final = 0.9
NO_GAIN: Final = "the control has not beaten the trivial baseline"
LEARNS_LESS: Final = "LEARNS LESS"
_COLUMNS: Final = (
    "Project",
    "Metric",
    "Rounds",
    "FleetFed",
    "Control",
    "Trivial",
    "kB: update / patch / float32",
    "CPU s",
    "Note",
)


def fleet(project: Project, seed: int, *, cpu_seconds: float, **settings: Any) -> Run:
    """Return FleetFed's run. It ends early once this process has used ``cpu_seconds``."""
    if project.balanced:
        settings["class_weight"] = "balanced"
    return simulate(
        project.model(seed),
        project.devices,
        project.rounds,
        epochs=project.epochs,
        batch_size=project.batch_size,
        seed=seed,
        stop=lambda _: time.process_time() > cpu_seconds,
        workers=1,
        progress=False,
        **settings,
    )


def control(project: Project, seed: int, run: Run) -> Array:
    """Return the control's outputs for the test inputs, after as many rounds as FleetFed's run completed."""
    from bench.support.keras_fedavg import KerasFedAvg

    inputs = run.card.inputs[0]
    targets = run.card.output
    devices = []
    for examples in project.devices:
        x, y = _training_examples(examples, run.card)
        devices.append((_standardize(x, inputs), _standardize(y, targets)))
    model = project.model(seed)
    fedavg = KerasFedAvg(
        model, devices, batch_size=project.batch_size, epochs=project.epochs, balanced=project.balanced, seed=seed
    )
    for _ in range(_completed_rounds(run)):
        fedavg.run_round()
    outputs: Array = model.predict_on_batch(_standardize(project.test_inputs, inputs))
    if targets.std:
        outputs = outputs * np.array(targets.std) + np.array(targets.mean)
    return outputs


def _training_examples(examples: Examples, card: ModelCard) -> Examples:
    """Return the examples that a device with the default holdout trains on."""
    source = DataSource.of(examples, DataConfig(), name="control")
    loaded = dataset.load(source.config, card, arrays=source.arrays)
    training, _ = dataset.split(loaded, holdout=source.config.holdout, seed=source.config.seed)
    x, y = examples
    rows = training.rows(np.arange(len(training)))
    return x[rows], y[rows]


def _standardize(values: Array, spec: Input | Output) -> Array:
    if not spec.std:
        return values
    return np.asarray((values - np.array(spec.mean)) / np.array(spec.std), np.float32)


def _completed_rounds(run: Run) -> int:
    return sum(not row["reason"] for row in run.history)


def verdict(metric: Metric, score: float, control_score: float) -> str:
    """Return `NO_GAIN`, `LEARNS_LESS` or nothing. A score of NaN has no gain."""
    if not metric.gain(control_score) > 0:
        return NO_GAIN
    if not metric.gain(score) >= MIN_SHARE_OF_GAIN * metric.gain(control_score):
        return LEARNS_LESS
    return ""


def _print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def _run_row(file: Path, rounds: int | None, seed: int, cpu_seconds: int) -> None:
    """Print a project's row. It limits and ends the process that calls it."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds + 1))
    warnings.filterwarnings("ignore", "round ")
    with np.load(file) as arrays:
        project = PROJECTS[file.stem](dict(arrays))
    project = replace(project, rounds=rounds or project.rounds)
    metric = project.metric
    run = fleet(project, seed, cpu_seconds=cpu_seconds / 2)
    score = metric.of(run.predict(project.test_inputs))
    control_score = metric.of(control(project, seed, run))
    completed = _completed_rounds(run)
    update_bytes = max(row["bytes_up"] for row in run.history) / len(project.devices)
    patch_bytes = max(row["bytes_down"] for row in run.history) / len(project.devices)
    note = verdict(metric, score, control_score)
    _print_row(
        f"`{file.stem}`",
        metric.name,
        completed if completed == project.rounds else f"{completed} of {project.rounds}",
        *(f"{value:.3g}" for value in (score, control_score, metric.trivial)),
        f"{update_bytes / 1000:,.1f} / {patch_bytes / 1000:,.1f} / {4 * run.card.parameters / 1000:,.1f}",
        round(time.process_time()),
        note,
    )
    sys.exit(int(note == LEARNS_LESS))


def main() -> int:
    """Print a Markdown row for each project. Exit with 1 if FleetFed learns less in any, or if one does not finish."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("projects", nargs="*", help=f"default: {', '.join(PROJECTS)}")
    parser.add_argument("--rounds", type=int, help="default: each project's own")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cpu-seconds", type=int, default=MAX_CPU_SECONDS, help="the limit of each row")
    options = parser.parse_args()
    if unknown := set(options.projects) - PROJECTS.keys():
        parser.error(f"there is no project {min(unknown)}. Choose from {', '.join(PROJECTS)}")
    files = [options.directory / "projects" / f"{name}.npz" for name in options.projects or PROJECTS]
    for file in files:
        if not file.is_file():
            parser.error(f"{file} does not exist. bench/README.md describes the datasets")
    # On such small models, further threads mostly wait, and that counts as CPU time.
    for variable in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS"):
        os.environ.setdefault(variable, "1")
    _print_row(*_COLUMNS)
    print("|---" * len(_COLUMNS) + "|", flush=True)
    failed = False
    for file in files:
        process = multiprocessing.get_context("spawn").Process(
            target=_run_row, args=(file, options.rounds, options.seed, options.cpu_seconds)
        )
        process.start()
        process.join()
        if process.exitcode == -signal.SIGXCPU:
            blanks = [""] * (len(_COLUMNS) - 3)
            _print_row(f"`{file.stem}`", *blanks, options.cpu_seconds, "not finished within the CPU limit")
        failed |= process.exitcode != 0
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
