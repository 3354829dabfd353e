"""What does the released file keep of the classes that no device has, after a long run?

Five cameras see three of ten digits, shifted by one pixel. They train the int8 file in ``examples/deployed`` with
default settings, so they rehearse blends. A plain runtime scores each file on pictures that no camera had.

- released: the file that applications have after `fleetfed quickstart`.
- no gate: the last version of `fleetfed.simulate` with as many rounds.
- no blends: the same with a card that has none.

It also compares the CPU time of one device's training with and without blends.

    python -m bench.learning.forgetting
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
import timeit
import warnings
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from ai_edge_litert.interpreter import Interpreter
from sklearn.datasets import load_digits

import fleetfed
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import TrainingTask
from fleetfed.shared.wire.messages import Eligibility, Training

ORIGINAL: Final = Path(__file__).resolve().parents[2] / "examples" / "deployed" / "digits_int8.tflite"
CAMERAS: Final = 5
SEEN_DIGITS: Final = (1, 4, 8)
FIRST_CAMERA_ROW: Final = 600
"""The original was trained on the rows before this one."""
FIRST_TEST_ROW: Final = 1400
MIN_GAIN_ON_SEEN_DIGITS: Final = 0.15
MAX_LOSS_ON_OTHER_DIGITS: Final = 0.04
MAX_TRAINING_TIME_RATIO: Final = 1.7
TIMED_TRAININGS: Final = 15


def accuracy(file: bytes, pictures: Any, labels: Any) -> float:
    """Return the fraction of uint8 pictures that an application classifies correctly."""
    model = Interpreter(model_content=file)
    model.allocate_tensors()
    (model_input,) = model.get_input_details()
    (model_output,) = model.get_output_details()
    scale, zero_point = model_input["quantization"]
    quantized = np.clip(np.rint(pictures / 255 / scale + zero_point), -128, 127).astype(np.int8)
    answers = []
    for picture in quantized:
        model.set_tensor(model_input["index"], picture[None])
        model.invoke()
        answers.append(model.get_tensor(model_output["index"]).argmax())
    return float(np.mean(np.array(answers) == labels))


def train(pictures: Any, labels: Any, rounds: int) -> dict[str, bytes]:
    """Return the file that a real fleet releases, and the last version of a simulation."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-forgetting-") as directory:
        data = Path(directory, "cameras")
        data.mkdir()
        for camera in range(CAMERAS):
            np.savez(data / f"camera-{camera}.npz", x=pictures[camera::CAMERAS], y=labels[camera::CAMERAS])
        command = [sys.executable, "-m", "fleetfed.cli", "quickstart", str(ORIGINAL), str(data), f"--rounds={rounds}"]
        subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        released = Path(directory, "fleet/camera-0/state/release/model.tflite").read_bytes()
        runs = {
            name: fleetfed.simulate(start, data, rounds, workers=1, progress=False) for name, start in starts().items()
        }
    return {"released": released} | {name: run.to_tflite() for name, run in runs.items()}


def starts() -> dict[str, fleetfed.Run]:
    """Return the imported original with its blends, and without."""
    start = fleetfed.build(ORIGINAL)
    return {"no gate": start, "no blends": replace(start, card=replace(start.card, blends=None))}


def training_time_ratio(pictures: Any, labels: Any) -> float:
    """Return the CPU time of a device's training with blends, divided by that without."""
    seconds = []
    with tempfile.TemporaryDirectory(prefix="fleetfed-forgetting-") as directory:
        for start in starts().values():
            config = DeviceConfig(identity=Path(), state=Path(directory), broker=DeviceEndpoint(host="none"))
            trainer = TfliteTrainer(config, data=TrainingData(config.data, arrays=(pictures, labels)))
            task = TrainingTask(
                training=Training(),
                eligibility=Eligibility(),
                card=start.card,
                model=start.save(Path(directory, "model.tflite")),
                rng=np.random.default_rng(1),
                cancelled=lambda: False,
                since=1,
                round=1,
            )
            times = timeit.repeat(
                partial(trainer.train, task), timer=time.process_time, repeat=TIMED_TRAININGS, number=1
            )
            seconds.append(float(np.median(times)))
    return seconds[0] / seconds[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100)
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "the data lacks|.* was imported")

    values, labels = load_digits(return_X_y=True)
    pictures = np.rint(values * 255 / 16).astype(np.uint8).reshape(-1, 8, 8, 1)
    shifted = np.roll(pictures, 1, axis=2)
    rows = np.arange(len(labels))
    is_seen = np.isin(labels, SEEN_DIGITS)
    is_test = rows >= FIRST_TEST_ROW
    is_on_camera = is_seen & (rows >= FIRST_CAMERA_ROW) & ~is_test
    files = {"original": ORIGINAL.read_bytes()} | train(shifted[is_on_camera], labels[is_on_camera], options.rounds)

    seen = {}
    others = {}
    print(f"{'':<10}{'seen digits':>14}{'other digits':>14}")
    for name, file in files.items():
        seen[name] = accuracy(file, shifted[is_test & is_seen], labels[is_test & is_seen])
        others[name] = accuracy(file, pictures[is_test & ~is_seen], labels[is_test & ~is_seen])
        print(f"{name:<10}{seen[name]:14.1%}{others[name]:14.1%}")
    ratio = training_time_ratio(shifted[is_on_camera], labels[is_on_camera])
    print(f"With blends, a device's training takes {ratio:.2f} times the CPU time.")
    if seen["released"] < seen["original"] + MIN_GAIN_ON_SEEN_DIGITS:
        sys.exit(f"The release gains less than {MIN_GAIN_ON_SEEN_DIGITS:.0%} on the seen digits")
    if min(others["released"], others["no gate"]) < others["original"] - MAX_LOSS_ON_OTHER_DIGITS:
        sys.exit(f"Despite blends, the other digits lose more than {100 * MAX_LOSS_ON_OTHER_DIGITS:.0f} points")
    if ratio > MAX_TRAINING_TIME_RATIO:
        sys.exit(f"Blends take more than {MAX_TRAINING_TIME_RATIO} times the training time")


if __name__ == "__main__":
    main()
