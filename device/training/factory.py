"""Create the trainer that ``device.toml`` selects: the built-in one, a custom trainer, or a remote function."""

from __future__ import annotations

from typing import Any, cast

from fleetfed.device.config import DeviceConfig
from fleetfed.device.training.flower import FlowerTrainer, is_client_app
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trainer
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.runtime.installed import load_torch_module
from fleetfed.shared.system.plugins import load_function


def make_trainer(config: DeviceConfig) -> Trainer:
    """Return the trainer that the configuration selects.

    Raises:
        ConfigError: the factory cannot be imported, fails, or does not return a trainer.
        DataError: `NO_RUNTIME`: PyTorch or the module does not load.
    """
    if config.faas is not None:
        # Imported late, so that other devices do not hold the HTTP client in memory.
        from fleetfed.device.training.faas_trainer import FunctionTrainer
        from fleetfed.shared.trust.identity import Identity

        return FunctionTrainer(config.faas, Identity.load(config.identity).certificate.id)
    if not config.trainer:
        return TfliteTrainer(config, module=_load_module(config))
    factory = load_function(config.trainer)
    try:
        trainer = FlowerTrainer(factory) if is_client_app(factory) else factory(config)
    # The user's factory may raise anything; the message must name the setting.
    except Exception as error:
        raise ConfigError(f"trainer {config.trainer} failed: {type(error).__name__}: {error}") from error
    if not all(callable(getattr(trainer, name, None)) for name in ("prepare", "train")):
        raise ConfigError(f"trainer {config.trainer}: {type(trainer).__name__} must define prepare() and train()")
    if isinstance(trainer, FlowerTrainer):
        trainer.keep_state_in(config.state)
    return cast("Trainer", trainer)


def _load_module(config: DeviceConfig) -> Any:
    try:
        return load_torch_module(config.torch_module, threads=config.run.threads)
    except ConfigError as error:
        raise DataError(DataProblem.NO_RUNTIME, str(error)) from error
    # A wheel for another glibc or NumPy raises errors of many types.
    except Exception as error:
        raise DataError(DataProblem.NO_RUNTIME, f"PyTorch does not load: {error}. Install it again") from error
