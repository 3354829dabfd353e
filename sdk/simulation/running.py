"""Run a simulation's rounds until it ends, with its checkpoint, its callbacks and its warnings."""

from __future__ import annotations

import copy
import os
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from fleetfed.cloud_coordinator.coordinator.privacy.budget import PrivacyBudgetError
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import Strategy
from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator
from fleetfed.cloud_coordinator.coordinator.training.metrics import RunMetrics
from fleetfed.sdk.caller import PoorResultWarning, warn
from fleetfed.sdk.comparison.experiment import Experiment, InitialModel
from fleetfed.sdk.run import Run, progress_line
from fleetfed.sdk.simulation.building import Simulation
from fleetfed.sdk.simulation.checkpoint import FIRST_MODEL_PART, Checkpoint, fingerprint
from fleetfed.sdk.simulation.degradation import degradation_warnings
from fleetfed.sdk.simulation.rounds import SimulatedRounds
from fleetfed.sdk.simulation.server import PlannedRound, SimulatedServer, recorded_rounds
from fleetfed.sdk.simulation.worker import SimulatedDevice
from fleetfed.shared.control.limits import limit_warnings
from fleetfed.shared.data.splitting.places import PlacedArrays, have_splits_or_copies
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.training.rehearsal import agreement_warnings
from fleetfed.shared.wire.metric import BestScore, Score, baseline_warnings

_TASKS_PER_WORKER: Final = 4
_MAX_CONSECUTIVE_ABORTED_ROUNDS: Final = 10


def run_simulation(simulation: Simulation) -> Run:
    """Return the run after its last round.

    Raises:
        ConfigError: The validation set does not fit the model, or the checkpoint or the replay belongs to another run.
        StepError: ``server`` or ``combine`` failed.
    """
    arguments = simulation.arguments
    start = simulation.start
    evaluator = _open_evaluator(simulation)
    recorded = recorded_rounds(Path(arguments.replay)) if arguments.replay else []
    experiment = _experiment_of(simulation, recorded)
    run = replace(start, experiment=experiment)
    if start.card.counts_as_trained and not start.history:
        run = replace(run, first_model=start.model)
    checkpoint = _checkpoint_of(simulation)
    if checkpoint is not None:
        run, finished = checkpoint.load(run)
        if arguments.progress and len(run.history) > len(start.history):
            print(f"Loaded {arguments.checkpoint}, which ends at round {run.history[-1]['round']}", flush=True)
        if finished:
            return run
    with ExitStack() as stack:
        simulated = _open_rounds(simulation, run, evaluator, stack)
        for warning in simulated.server.fleet_size_warnings(simulated.eligible):
            warn(warning)
        plans = _replayed_plans(simulated, recorded) if arguments.replay else _new_plans(simulated, checkpoint)
        stack.enter_context(simulation.callbacks)
        _report_rounds(simulation, _run_rounds(simulated, plans, first=len(start.history)))
        run = simulated.finish()
        simulation.callbacks.result = run
        if checkpoint is not None:
            # If the last round was aborted, let the next call try again: the cause may have been fixed.
            checkpoint.store(run, finished=not run.history[-1]["reason"])
    _warn_of_poor_result(simulation, experiment, run)
    return run


def _open_evaluator(simulation: Simulation) -> Evaluator | None:
    source = simulation.validation
    if source is None:
        return None
    start = simulation.start
    evaluator = Evaluator(source.config, arrays=source.arrays, load=source.load, module=start.module)
    # A validation set that does not fit the model should fail before the first round.
    evaluator.evaluate(start.model, start.card)
    return evaluator


def _experiment_of(simulation: Simulation, recorded: list[PlannedRound]) -> Experiment:
    start = simulation.start
    return Experiment(
        initial=InitialModel(start.model, start.card, start.module),
        config=simulation.config.rounds,
        optimizer=simulation.config.optimizer,
        server_state=start.state,
        strategy=_copy_of(simulation.strategy),
        devices={device.id: device.data for device in simulation.devices},
        labels={device.id: device.labels for device in simulation.devices},
        validation=simulation.validation,
        seed=simulation.arguments.seed,
        trainer=simulation.trainer,
        earlier_rows=len(start.history),
        recorded={planned.signed.plan.round: planned.signed.plan.train for planned in recorded},
    )


def _copy_of(strategy: Strategy | None) -> Strategy | None:
    """Copy a server optimizer object before the run changes it. Return None if that fails: only `compare` needs it."""
    try:
        return copy.deepcopy(strategy)
    except Exception:  # noqa: BLE001 - the user's object can raise anything
        return None


def _checkpoint_of(simulation: Simulation) -> Checkpoint | None:
    arguments = simulation.arguments
    if arguments.checkpoint is None:
        return None
    start = simulation.start
    # The next call may ask for more rounds.
    tables = simulation.tables | {"rounds": simulation.tables["rounds"] | {"rounds": 0}}
    has_functions = [function is not None for function in (arguments.combine, simulation.trainer, arguments.pace)]
    other_settings = [arguments.seed, arguments.scaffold, has_functions, arguments.policy]
    call = {
        FIRST_MODEL_PART: fingerprint([start.sha256 + start.card.local_base.hex(), len(start.history)]),
        "data": fingerprint([(device.id, device.labels) for device in simulation.devices], simulation.sources),
        "settings": fingerprint([tables, *other_settings]),
    }
    earlier_call = call | {"settings": fingerprint([{"optimizer": {"name": "fedavg"}} | tables, *other_settings])}
    places = [source.arrays.places for source in simulation.sources if isinstance(source.arrays, PlacedArrays)]
    # Releases before 0.5 divided recordings differently, and 0.5 knew neither an export's splits nor its copies.
    redivided = ("", "0.5.0") if have_splits_or_copies(places) else ("",) if places else ()
    return Checkpoint(Path(arguments.checkpoint).expanduser(), call, arguments.rounds, earlier_call, redivided)


def _open_rounds(simulation: Simulation, run: Run, evaluator: Evaluator | None, stack: ExitStack) -> SimulatedRounds:
    """Return the rounds that continue ``run``. Their files and threads last until ``stack`` is closed."""
    arguments = simulation.arguments
    devices = simulation.devices
    executor = arguments.executor
    workers = arguments.workers or os.cpu_count() or 1
    # Use fewer tasks with a frozen base: each task opens the model file, which then takes longer than training.
    if run.card.features and executor is None:
        tasks = workers
    else:
        tasks = _TASKS_PER_WORKER * workers
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fleetfed-")))
    if run.card.features:
        devices = [_with_cache(device, directory / f"features-{index}.db") for index, device in enumerate(devices)]
    if run.card.objects and evaluator is not None:
        evaluator.keep_features(directory / "features-validation.db")
    blobs = BlobStore(directory / "blobs")
    store = stack.enter_context(closing(CoordinatorStore("sqlite://", blobs)))
    if not isinstance(executor, Mapping):
        if not executor:
            executor = stack.enter_context(ThreadPoolExecutor(workers))
        executor = dict.fromkeys((device.id for device in devices), executor)
    return SimulatedRounds(
        server=SimulatedServer(
            run, simulation.config, store, simulation.strategy, simulation.policy, uses_scaffold=arguments.scaffold
        ),
        config=simulation.config.rounds,
        devices=devices,
        executors=executor,
        tasks=tasks,
        seed=arguments.seed,
        evaluator=evaluator,
        trainer=simulation.trainer,
        combine=arguments.combine,
        scaffold=arguments.scaffold,
        pace=arguments.pace,
    )


def _with_cache(device: SimulatedDevice, file: Path) -> SimulatedDevice:
    """Give a device a feature cache file. A worker on another machine lacks the directory, and caches in memory."""
    return replace(device, data=replace(device.data, config=replace(device.data.config, features=file)))


def _report_rounds(simulation: Simulation, rows: Iterator[dict[str, Any]]) -> None:
    """Pass each round's row to the caller, until the rounds end or the caller stops them."""
    arguments = simulation.arguments
    warned: set[str] = set()
    limits_by_round: list[tuple[str, ...]] = []
    for row in rows:
        if row["version"]:
            limits_by_round.append(row["limits"])
        for warning in sorted({*limit_warnings(limits_by_round), *agreement_warnings(row)} - warned):
            warned.add(warning)
            warn(f"round {row['round']}: {warning}")
        if arguments.progress:
            print(progress_line(row), flush=True)
        simulation.callbacks.on_round_end(row)
        if arguments.stop is not None and arguments.stop(row):
            return


def _warn_of_poor_result(simulation: Simulation, experiment: Experiment, run: Run) -> None:
    for warning in baseline_warnings({row["version"] or 0: row for row in run.history}):
        warn(warning, PoorResultWarning)
    # In a DP run, do not score the devices' held-out examples, because the privacy accounting would not cover that.
    may_score_devices = experiment.config.privacy is None and all(source.is_readable for source in simulation.sources)
    if simulation.validation is not None or may_score_devices:
        for warning in degradation_warnings(experiment, run):
            warn(warning, PoorResultWarning)


def _run_rounds(simulated: SimulatedRounds, plans: Iterator[PlannedRound], *, first: int) -> Iterator[dict[str, Any]]:
    """Run rounds until the run is over, add their rows to the history, and yield them.

    Any rows from index ``first`` onward were restored from a checkpoint, and belong to this run.
    """
    server = simulated.server
    config = simulated.config
    metrics = RunMetrics(config, server.run.card)
    best = BestScore()
    committed_rounds = 0
    consecutive_aborts = 0
    for count, row in enumerate(server.run.history[first:], start=first + 1):
        best = best.after(metrics.ranking_score(row), count)
        committed_rounds = committed_rounds + (not row["reason"])
    try:
        for planned in plans:
            previous_model = server.run.model
            row = simulated.run(planned)
            server.run.history.append(row)
            score = Score.of(row)
            ranking_score = metrics.ranking_score(row)
            best = best.after(ranking_score, len(server.run.history))
            if ranking_score is not None and best.score is ranking_score:
                model = previous_model if ranking_score.held_out else server.run.model
                server.run = replace(server.run, best_model=model, best_rounds=best.version)
            yield row
            committed_rounds, consecutive_aborts = (
                (committed_rounds, consecutive_aborts + 1) if row["reason"] else (committed_rounds + 1, 0)
            )
            if committed_rounds == config.rounds:
                _warn_unmeasured(config, server.run.history[first:], best)
            if (
                committed_rounds == config.rounds
                or (score and score.reaches(config.target))
                or best.is_final(config.early_stopping)
            ):
                return
            if consecutive_aborts == _MAX_CONSECUTIVE_ABORTED_ROUNDS:
                warn(f"the run stopped after {consecutive_aborts} aborted rounds in a row: {row['reason']}")
                return
    except PrivacyBudgetError as error:
        warn(f"the run stopped after {committed_rounds} versions: {error}")


def _warn_unmeasured(config: RoundConfig, rows: list[dict[str, Any]], best: BestScore) -> None:
    remedy = "Pass a validation set, or see docs/how-to/metrics.md"
    if best.score is None and (config.monitor or config.early_stopping):
        warn(f"`monitor` and `early_stopping` had no effect: no round had a usable score. {remedy}")
    elif missing := [metric for metric in config.metrics or () if not any(Score.series(rows, metric))]:
        warn(f"no round measured {', '.join(missing)}. {remedy}")


def _new_plans(simulated: SimulatedRounds, checkpoint: Checkpoint | None) -> Iterator[PlannedRound]:
    while True:
        if checkpoint is not None:
            checkpoint.store(simulated.server.run, finished=False)
        yield simulated.server.plan(seed=simulated.seed, devices=len(simulated.devices), eligible=simulated.eligible)


def _replayed_plans(simulated: SimulatedRounds, recorded: list[PlannedRound]) -> Iterator[PlannedRound]:
    for planned in recorded:
        plan = planned.signed.plan
        if plan.train.training.keep_state:
            raise ConfigError(f"replay: round {plan.round} uses keep_state, which cannot be simulated")
        if unknown := set(planned.contributors or ()) - {device.id for device in simulated.devices}:
            raise ConfigError(f"replay: there is no data for {min(unknown)}, which took part in round {plan.round}")
        if plan.train.model_sha256.hex() != simulated.server.run.sha256:
            raise ConfigError(
                f"replay: the fleet began round {plan.round} with a different model. The arguments `model`, `data`, "
                "`holdout`, `seed`, `server`, `clips` and `patch` must match the fleet's configuration"
            )
        yield planned
