"""Define the job that both systems run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fleetfed.models import zoo
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights

MODEL = "fedkeeper_cnn"
CARD = zoo.load_card(MODEL)
LEARNING_RATE = 0.01
MOMENTUM = 0.9
TIMEOUT = 3600
"""The time limit for one system's run, in seconds."""
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
"""Environment variables for every process. Thread pools would waste CPU time, because all devices share the cores."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """FedAvg in which every device trains for one epoch of SGD per round.

    Attributes:
        directory: The directory of the files that both systems read.
        devices: The number of devices.
        rounds: The number of rounds.
        examples: The number of training examples per device.
        seed: The seed of the initial weights and of the partition.
    """

    directory: Path
    devices: int
    rounds: int
    examples: int
    seed: int

    @property
    def model_file(self) -> Path:
        return self.directory / "model.tflite"

    @property
    def weights_file(self) -> Path:
        return self.directory / "weights.npy"

    def data_file(self, device: int) -> Path:
        return self.directory / f"data-{device}.npz"

    def write(self, train: Dataset) -> None:
        """Write the initial model and an IID partition of the examples."""
        model = zoo.load(MODEL, self.seed)
        self.model_file.write_bytes(model.data)
        self.model_file.with_suffix(".card").write_bytes(CARD.encode())
        np.save(self.weights_file, read_weights(model.data, CARD.table))
        rng = np.random.default_rng(self.seed)
        partition = rng.choice(len(train.x), (self.devices, self.examples), replace=False)
        for device, rows in enumerate(partition):
            np.savez(self.data_file(device), x=train.x[rows], y=train.y[rows])

    def accuracy(self, weights: NDArray[np.float32], test: Dataset) -> float:
        model = Model(self.model_file, CARD)
        model.set_weights(weights)
        evaluation = model.evaluate(test.x, test.y)
        return evaluation.score_sum / evaluation.examples
