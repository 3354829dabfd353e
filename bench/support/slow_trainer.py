"""The usual trainer on a slower machine. `bench/learning/slow_device.py` names it in every device's settings.

A device waits after each batch for the seconds in ``SECONDS_PER_BATCH``, and ten times as long with the label
``class = "slow"``.
"""

from __future__ import annotations

import os
import time
from dataclasses import replace

from fleetfed.device.config import DeviceConfig
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trained, Trainer, TrainingTask


class SlowTrainer(TfliteTrainer):
    def __init__(self, settings: DeviceConfig) -> None:
        super().__init__(settings)
        self._pause = float(os.environ["SECONDS_PER_BATCH"]) * (10 if settings.labels.get("class") == "slow" else 1)

    def train(self, task: TrainingTask) -> Trained:
        def time_is_up(needed: float) -> bool:
            end = time.monotonic() + self._pause
            # In small steps, since a round that is over cancels the training.
            while not task.cancelled() and time.monotonic() < end and not task.time_is_up(needed):
                time.sleep(0.01)
            return task.time_is_up(needed)

        return super().train(replace(task, time_is_up=time_is_up))


def factory(settings: DeviceConfig) -> Trainer:
    return SlowTrainer(settings)
