"""The device agent, which trains on local data and publishes signed updates.

The names in ``__all__`` are the public API for applications and custom trainers. The submodules are internal.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fleetfed.device.config import DeviceConfig
    from fleetfed.device.faas.function import TrainingFunction
    from fleetfed.device.serving.current_model import CurrentModel, NoReleaseError
    from fleetfed.device.serving.examples import Examples
    from fleetfed.device.serving.loaded_model import LoadedModel
    from fleetfed.device.serving.windows import Windows
    from fleetfed.device.training.anomaly import Anomaly
    from fleetfed.device.training.data import TrainingData
    from fleetfed.device.training.flower import FlowerTrainer
    from fleetfed.device.training.trainer import (
        Evaluated,
        EvaluatingTrainer,
        ExampleSource,
        HeldBackError,
        InterruptedCheckError,
        MeasuringTrainer,
        PredictingTrainer,
        Trained,
        Trainer,
        TrainingCancelledError,
        TrainingDeclinedError,
        TrainingTask,
        UnfitPlanError,
    )
    from fleetfed.shared.data.config import DataConfig
    from fleetfed.shared.data.dataset import Dataset
    from fleetfed.shared.errors import DataProblem, HeldBack
    from fleetfed.shared.model.tensors import read_tensors
    from fleetfed.shared.wire.messages import ClassWeight, DeclineReason, Eligibility, Optimizer, Training

__all__ = [
    "Anomaly",
    "ClassWeight",
    "CurrentModel",
    "DataConfig",
    "DataProblem",
    "Dataset",
    "DeclineReason",
    "DeviceConfig",
    "Eligibility",
    "Evaluated",
    "EvaluatingTrainer",
    "ExampleSource",
    "Examples",
    "FlowerTrainer",
    "HeldBack",
    "HeldBackError",
    "InterruptedCheckError",
    "LoadedModel",
    "MeasuringTrainer",
    "NoReleaseError",
    "Optimizer",
    "PredictingTrainer",
    "Trained",
    "Trainer",
    "Training",
    "TrainingCancelledError",
    "TrainingData",
    "TrainingDeclinedError",
    "TrainingFunction",
    "TrainingTask",
    "UnfitPlanError",
    "Windows",
    "read_tensors",
]
_MODULES = {
    "Anomaly": "device.training.anomaly",
    "ClassWeight": "shared.wire.messages",
    "CurrentModel": "device.serving.current_model",
    "DataConfig": "shared.data.config",
    "DataProblem": "shared.errors",
    "Dataset": "shared.data.dataset",
    "DeclineReason": "shared.wire.messages",
    "DeviceConfig": "device.config",
    "Eligibility": "shared.wire.messages",
    "Evaluated": "device.training.trainer",
    "EvaluatingTrainer": "device.training.trainer",
    "ExampleSource": "device.training.trainer",
    "Examples": "device.serving.examples",
    "FlowerTrainer": "device.training.flower",
    "HeldBack": "shared.errors",
    "HeldBackError": "device.training.trainer",
    "InterruptedCheckError": "device.training.trainer",
    "LoadedModel": "device.serving.loaded_model",
    "MeasuringTrainer": "device.training.trainer",
    "NoReleaseError": "device.serving.current_model",
    "Optimizer": "shared.wire.messages",
    "PredictingTrainer": "device.training.trainer",
    "Trained": "device.training.trainer",
    "Trainer": "device.training.trainer",
    "Training": "shared.wire.messages",
    "TrainingCancelledError": "device.training.trainer",
    "TrainingData": "device.training.data",
    "TrainingDeclinedError": "device.training.trainer",
    "TrainingFunction": "device.faas.function",
    "TrainingTask": "device.training.trainer",
    "UnfitPlanError": "device.training.trainer",
    "Windows": "device.serving.windows",
    "read_tensors": "shared.model.tensors",
}


def _load(name: str) -> object:
    """Import a name at its first use, so that a process loads only the modules that it needs."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"fleetfed.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


# A type checker that sees `__getattr__` accepts every misspelled name.
if not TYPE_CHECKING:
    __getattr__ = _load
