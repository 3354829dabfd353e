"""Build a simulation from its arguments: the devices, the configuration, the policy and the initial model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from fleetfed.cloud_coordinator.coordinator.config import ADAPTIVE_OPTIMIZERS, CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.settings.privacy import turns_privacy_off
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig, SelectionConfig
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import Strategy
from fleetfed.sdk import flower, pytorch
from fleetfed.sdk.callbacks import CallbackList
from fleetfed.sdk.caller import warn
from fleetfed.sdk.checks.prepare import prepare_run
from fleetfed.sdk.cohort import cohort_for
from fleetfed.sdk.data.device_data import DeviceData
from fleetfed.sdk.data.kept import KeptExamples
from fleetfed.sdk.data.sources import Data, DataSource, by_device
from fleetfed.sdk.run import Run
from fleetfed.sdk.settings import as_toml
from fleetfed.sdk.simulation.arguments import Arguments
from fleetfed.sdk.simulation.worker import SITE_LABEL, SimulatedDevice, TrainerFactory
from fleetfed.shared.config import build, merge
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.files import build_policy
from fleetfed.shared.trust.policy import Policy


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Simulation:
    """Everything that the first round needs.

    Attributes:
        arguments: The call.
        devices: The devices with their data and labels.
        validation: The validation set, if any.
        trainer: The caller's trainer, or that of Flower clients.
        tables: The tables of ``coordinator.toml`` from which ``config`` was built.
        config: The coordinator's configuration.
        strategy: A custom server optimizer, if any.
        policy: The fleet's policy.
        callbacks: The caller's callbacks.
        start: The initial model, with the history of a run that is continued.
    """

    arguments: Arguments
    devices: list[SimulatedDevice]
    validation: DataSource | None
    trainer: TrainerFactory | None
    tables: dict[str, Any]
    config: CoordinatorConfig
    strategy: Strategy | None
    policy: Policy
    callbacks: CallbackList
    start: Run

    @property
    def sources(self) -> list[DataSource]:
        """The data of each device, followed by the validation set."""
        sources = [device.data for device in self.devices]
        if self.validation is not None:
            sources.append(self.validation)
        return sources


def build_simulation(arguments: Arguments) -> Simulation:
    """Return the simulation that the arguments describe.

    Raises:
        ConfigError: A setting is invalid, the model cannot be built, or the data does not fit it.
    """
    user_rounds = arguments.rounds_table()
    if turns_privacy_off(user_rounds):
        del user_rounds["privacy"]
    callbacks = CallbackList(arguments.callbacks, user_rounds)

    defaults = build(DataConfig, as_toml({"holdout": arguments.holdout}), where="simulate")
    data_by_device, trainer = _data_and_trainer(arguments)
    devices = _build_devices(data_by_device, arguments.device_labels or {}, defaults)

    strategy, server_table = _strategy_or_optimizer(arguments.server)
    tables, config = _build_config(arguments, user_rounds, server_table, devices)
    policy = _build_policy(config.rounds, arguments.policy or {})

    sources = [device.data for device in devices]
    model = arguments.model
    if pytorch.is_module(model):
        batch_size = arguments.batch_size or pytorch.batch_size_of(data_by_device[devices[0].id])
        model = pytorch.build(model, sources[0], batch_size=batch_size)
    start = prepare_run(
        model,
        sources,
        settings=user_rounds | {"policy": arguments.policy},
        seed=arguments.seed,
        batch_size=arguments.batch_size,
        may_standardize=not arguments.replay and trainer is None,
        progress=arguments.progress,
    )
    ready = devices if trainer else _ready_devices(devices, start.card)
    if 0 < len(ready) < len(devices):
        devices = ready
        tables, config = _build_config(arguments, user_rounds, server_table, devices)
        policy = _build_policy(config.rounds, arguments.policy or {})
    validation = None
    if arguments.validation_set is not None:
        validation = DataSource.of(arguments.validation_set, defaults, name="validation")
        validation = replace(validation, kept=sources[0].kept)
    return Simulation(
        arguments=arguments,
        devices=devices,
        validation=validation,
        trainer=trainer,
        tables=tables,
        config=config,
        strategy=strategy,
        policy=policy,
        callbacks=callbacks,
        start=start,
    )


def _build_config(
    arguments: Arguments,
    user_rounds: dict[str, Any],
    server_table: Mapping[str, Any] | None,
    devices: list[SimulatedDevice],
) -> tuple[dict[str, Any], CoordinatorConfig]:
    """Return the coordinator's settings, as tables and as an object. Some defaults depend on the sites' sizes."""
    table = _with_defaults(user_rounds, list(site_sizes(devices).values()), combines=arguments.combine is not None)
    tables = as_toml({"rounds": table, "optimizer": server_table, "clips": arguments.clips, "patch": arguments.patch})
    placeholders = {"identity": ".", "state": ".", "broker": {"host": "none"}}
    return tables, build(CoordinatorConfig, placeholders | tables, where="simulate")


def _ready_devices(devices: list[SimulatedDevice], card: ModelCard) -> list[SimulatedDevice]:
    """Leave out the devices that can hold out nothing, which a real fleet would not ask either, and warn of them."""
    too_small = {device.id for device in devices if _has_too_few_examples(device.data, card)}
    if too_small:
        warn(
            f"{len(too_small):,} of the devices, such as {min(too_small)}, cannot take part, because each has a single "
            "example, or only windows that overlap. A device needs two separate ones, unless `holdout` is 0"
        )
    return [device for device in devices if device.id not in too_small]


def _has_too_few_examples(source: DataSource, card: ModelCard) -> bool:
    if not source.is_readable or not source.config.holdout:
        return False
    try:
        DeviceData(source).read(card)
    except DataError as error:
        # The first round reports any other problem.
        return error.problem is DataProblem.TOO_FEW
    return False


def site_sizes(devices: Sequence[SimulatedDevice]) -> Counter[str | None]:
    """Return the number of devices at each site. Those without a site count under None."""
    return Counter(device.labels.get(SITE_LABEL) for device in devices)


def _data_and_trainer(arguments: Arguments) -> tuple[dict[str, Data], TrainerFactory | None]:
    """Return each device's data, and the custom trainer. Flower clients are trainers that bring their own data."""
    data_by_device = by_device(arguments.data)
    clients = flower.trainer_for(data_by_device)
    if not clients:
        return data_by_device, arguments.trainer
    if arguments.trainer is not None or arguments.validation_set is not None:
        raise ConfigError("Flower clients train and evaluate the model themselves. Omit `trainer` and `validation`")
    return dict.fromkeys(data_by_device, ()), clients


def _build_policy(config: RoundConfig, overrides: Mapping[str, Any]) -> Policy:
    defaults = {
        "modes": [config.aggregation.mode.value],
        "minimum_cohort": config.aggregation.minimum_cohort,
        "weight_cap": config.aggregation.weight_cap,
        "exact_statistics": True,
    }
    return build_policy(defaults | as_toml(overrides), where="simulate: policy")


def _build_devices(
    data_by_device: Mapping[str, Data], labels: Mapping[str, Mapping[str, str]], defaults: DataConfig
) -> list[SimulatedDevice]:
    if unknown := labels.keys() - data_by_device.keys():
        raise ConfigError(
            f"device_labels: there is no device {min(unknown)}. Device IDs look like {min(data_by_device)}"
        )
    kept = KeptExamples.for_simulation()
    sources = {
        name: replace(DataSource.of(data, defaults, name=name), kept=kept) for name, data in data_by_device.items()
    }
    return [SimulatedDevice(id=name, data=source, labels=labels.get(name, {})) for name, source in sources.items()]


def _strategy_or_optimizer(
    server: str | Mapping[str, Any] | Strategy | None,
) -> tuple[Strategy | None, Mapping[str, Any] | None]:
    """Return the argument ``server`` as either a custom object or an ``[optimizer]`` table."""
    if isinstance(server, str):
        if server in ADAPTIVE_OPTIMIZERS:
            raise ConfigError(
                f"server: {server} needs a learning rate. Pass {{'name': {server!r}, 'learning_rate': 0.01}}"
            )
        key = "factory" if ":" in server else "name"
        return None, {key: server}
    if isinstance(server, type):
        raise ConfigError(
            f"server: expected an instance, got a class. Pass {server.__name__}() or 'module:{server.__name__}'"
        )
    if isinstance(server, Mapping):
        return None, server
    return server, None


def _with_defaults(user_rounds: dict[str, Any], sites: list[int], *, combines: bool) -> dict[str, Any]:
    """Return a ``[rounds]`` table with the defaults that differ in a simulation with sites of these sizes."""
    if combines and user_rounds.get("aggregation", {}).get("update_bytes"):
        raise ConfigError("`combine` receives whole updates, so it cannot be used with `update_bytes`")
    table = merge(
        RoundConfig, {"selection": {"cohort_cap": max(SelectionConfig().cohort_cap, sum(sites))}}, user_rounds
    )
    config = build(RoundConfig, table, where="simulate")
    cohort = max(cohort_for(min(sites), config.selection.fraction), config.aggregation.minimum_owners)
    secure = {"minimum_cohort": cohort, "update_bytes": 0 if combines else None}
    return merge(RoundConfig, {"aggregation": secure}, table)
