"""Reject a simulation that cannot work, and warn of one that may not, before its first round."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Executor

from fleetfed.cloud_coordinator.coordinator.settings.privacy import turns_privacy_off
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.models.assembly.built import check_batch_size
from fleetfed.sdk.caller import warn
from fleetfed.sdk.checks.preview import preview
from fleetfed.sdk.cohort import cohort_warning
from fleetfed.sdk.run import Run
from fleetfed.sdk.scaffold import check_scaffold
from fleetfed.sdk.simulation.arguments import Arguments
from fleetfed.sdk.simulation.building import Simulation, site_sizes
from fleetfed.sdk.simulation.modes import check_sites
from fleetfed.sdk.simulation.worker import SimulatedDevice
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.mistakes import may_judge
from fleetfed.shared.model.optimizers import RmsProp
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.messages import Optimizer, Robust


def check_arguments(arguments: Arguments) -> None:
    """Raise `ConfigError` for an invalid argument that is not a setting. Settings are checked when they are built."""
    if arguments.seed < 1 or arguments.workers < 0:
        raise ConfigError("`seed` must be at least 1, and `workers` must be at least 0")
    if arguments.batch_size is not None:
        check_batch_size(arguments.batch_size)
    if arguments.validation is not None and arguments.validation_data is not None:
        raise ConfigError("`validation` and `validation_data` are two names for the validation set. Pass only one")
    functions = (arguments.combine, arguments.trainer, arguments.pace, arguments.stop)
    if not all(function is None or callable(function) for function in functions):
        raise ConfigError("`combine`, `trainer`, `pace` and `stop` must be functions and can be set only from Python")
    if not isinstance(arguments.scaffold, bool):
        raise ConfigError("`scaffold` must be True or False")


def check_simulation(simulation: Simulation) -> None:
    """Check that the settings, the devices and the model fit together, and show what the model sees of the data.

    Raises:
        ConfigError: A setting cannot be simulated with this fleet, or the data does not fit a trained model.
    """
    arguments = simulation.arguments
    config = simulation.config.rounds
    start = simulation.start
    user_rounds = arguments.rounds_table()
    sites = site_sizes(simulation.devices)
    _check_simulatable(config, combines=arguments.combine is not None)
    _check_earlier_privacy(config, start, disables_privacy=turns_privacy_off(user_rounds))
    if arguments.scaffold:
        check_scaffold(config, start.card)
    _check_enough_devices(config, len(simulation.devices))
    _warn_of_small_sites(sites, config.aggregation.minimum_cohort)
    check_sites(config, len(sites))
    _check_executors(arguments.executor, simulation.devices)
    has_training_graph = "train_adam" in start.card.signatures and simulation.trainer is None
    if has_training_graph and config.training.optimizer is Optimizer.RMSPROP:
        # A device would report only that its training failed.
        with Model(start.model, start.card) as model:
            model.check_optimizer(RmsProp())
    # Skip the preview for a custom trainer, which reads the data in its own way.
    if simulation.trainer is None:
        _show_preview(start, simulation.devices, arguments.progress, arguments.allow_low_score)
    if arguments.progress and "minimum_cohort" not in user_rounds.get("aggregation", {}):
        warning = cohort_warning(config.aggregation.minimum_cohort)
        if warning:
            print(warning, flush=True)
    if arguments.checkpoint is not None and (config.privacy or arguments.replay or simulation.strategy is not None):
        raise ConfigError("`checkpoint` cannot be combined with `privacy`, `replay` or a custom server object")


def _check_simulatable(config: RoundConfig, *, combines: bool) -> None:
    """Reject settings that a simulation would otherwise ignore, although they change the model or its guarantee."""
    privacy = config.privacy
    if config.training.keep_state:
        raise ConfigError("keep_state cannot be simulated. Use `fleetfed quickstart` to run a real fleet locally")
    if config.repeat:
        raise ConfigError("`repeat` cannot be simulated, because a simulation ends with its run. Remove the setting")
    if combines and (privacy or config.aggregation.robust is not Robust.NONE):
        raise ConfigError("`combine` replaces averaging, so it cannot be used with `privacy` or `robust`")


def _check_earlier_privacy(config: RoundConfig, start: Run, *, disables_privacy: bool) -> None:
    """Reject the continuation of a DP run, unless the caller explicitly disables DP."""
    costs = [row["epsilon"] or row.get("epsilon_spent") for row in start.history]
    if config.privacy is None and costs and costs[-1] and not disables_privacy:
        raise ConfigError(
            "the run had differential privacy, but these settings have none. After a round without noise, no epsilon "
            "covers the model. Pass privacy=False to continue without DP"
        )
    if config.privacy is not None and any(costs):
        raise ConfigError(
            "a DP run cannot be continued because its privacy ledgers are not saved. Simulate all rounds in one call"
        )


def _check_enough_devices(config: RoundConfig, devices: int) -> None:
    """Reject settings with which every round would be aborted."""
    if devices == 1 and config.aggregation.minimum_cohort > 1:
        raise ConfigError("secure aggregation needs at least two devices. Add devices, or set `mode` to 'plain'")
    for name, required in config.minimum_contributors.items():
        if devices < required:
            raise ConfigError(
                f"{name} is {required}, but the number of devices is only {devices}. Lower {name}, or add devices"
            )


def _warn_of_small_sites(sizes: Mapping[str | None, int], cohort: int) -> None:
    small = sorted(str(site) for site, size in sizes.items() if size < cohort)
    if small:
        text = f"these sites have fewer devices than minimum_cohort, and do not train: {', '.join(small)}"
        warn(f"{text}. Give more devices the same label `site`")


def _check_executors(executors: Executor | Mapping[str, Executor] | None, devices: list[SimulatedDevice]) -> None:
    for executor in executors.values() if isinstance(executors, Mapping) else filter(None, [executors]):
        if not hasattr(executor, "submit"):
            kind = type(executor).__name__
            raise ConfigError(f"executor: expected a concurrent.futures.Executor, or one per device ID, got {kind}")
    if not isinstance(executors, Mapping):
        return
    if missing := {device.id for device in devices} - executors.keys():
        raise ConfigError(f"executor: no executor was given for device {min(missing)}")


def _show_preview(start: Run, devices: list[SimulatedDevice], progress: bool, allow_low_score: bool) -> None:
    if start.history and not may_judge(start.card, start.history[-1]):
        return
    sources = {device.id: device.data for device in devices if device.data.is_readable}
    data_preview = preview(start.model, start.card, sources, only_mistakes=bool(start.history))
    if progress and data_preview.lines:
        print("\n".join(data_preview.lines), flush=True)
    data_preview.check(allow_low_score=allow_low_score)
    for warning in data_preview.warnings:
        warn(warning)
