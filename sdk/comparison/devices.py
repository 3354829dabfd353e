"""Run the trainers of an experiment's devices on any weights, outside of a fleet."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path

import numpy as np

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Floats, Trainer, TrainingTask
from fleetfed.device.update import TRAINING_STREAM, seed_of
from fleetfed.sdk.comparison.experiment import Experiment
from fleetfed.sdk.data.device_data import DeviceData
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.messages import Eligibility, Training


class Devices:
    """The devices of an experiment. They take turns with one interpreter and one model file in ``directory``."""

    def __init__(self, experiment: Experiment, directory: Path) -> None:
        self.experiment = experiment
        self._file = directory / f"model{experiment.initial.card.suffix}"
        self._states = {name: directory / str(index) for index, name in enumerate(experiment.devices)}
        # The run has already reported any notes about the data.
        self._data = {name: DeviceData(source) for name, source in experiment.devices.items()}
        self.load(experiment.initial.weights)

    def load(self, weights: Floats) -> None:
        """Set the weights that the following tasks start from."""
        self._weights = weights
        # Unlink instead of overwriting, because a trainer may still have the old file memory-mapped.
        self._file.unlink(missing_ok=True)
        self._file.write_bytes(self.experiment.initial.file_with(weights))

    def examples(self, name: str) -> tuple[Dataset, Dataset]:
        """Return a device's training and held-out examples."""
        return self._data[name].read(self.experiment.initial.card)

    def trainer(self, name: str) -> Trainer:
        """Return a device's trainer, to be used for one `TrainingTask`."""
        experiment = self.experiment
        data = self._data[name]
        state = self._states[name]
        if experiment.trainer is not None:
            return experiment.trainer(name, data)
        config = DeviceConfig(identity=state, state=state, broker=DeviceEndpoint(host="none"))
        return TfliteTrainer(config, data=data, open_model=self._reset_model, module=experiment.initial.module)

    def task(self, name: str, number: int, training: Training) -> TrainingTask:
        """Return a device's task in a round, with the random numbers that it had in the run."""
        seed = np.random.SeedSequence(seed_of(self.experiment.seed, number, name), spawn_key=(TRAINING_STREAM,))
        return TrainingTask(
            training=training,
            eligibility=Eligibility(),
            card=self.experiment.initial.card,
            model=self._file,
            rng=np.random.default_rng(seed),
            cancelled=lambda: False,
            since=1,
            round=number,
            counted=tuple(range(number)) if training.keep_state else (),
        )

    @cached_property
    def _model(self) -> Model:
        return self.experiment.initial.open()

    def _reset_model(self, task: TrainingTask) -> Model:
        self._model.set_weights(self._weights)
        return self._model
