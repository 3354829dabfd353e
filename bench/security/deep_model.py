"""What a whole privacy budget leaves of a deep, trained model in a fleet that is far too small.

Five devices train MLPerf Tiny's ResNet-8 on 16 CIFAR-10 pictures each, for three rounds. The score is the accuracy on
500 other pictures. The seed does not determine the noise, so results vary.

    python -m bench.security.deep_model mlperf-tiny/pretrainedResnet.tflite cifar10-sample.npz
"""

from __future__ import annotations

import argparse
import math
import warnings
from pathlib import Path
from typing import Any, Final
from unittest import mock

import numpy as np

import fleetfed
from bench.security.fleet_size import CLIP, NOISE_LIMIT

ROUNDS: Final = 3
TRAINING_PICTURES: Final = 80
TEST_PICTURES: Final = 500


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path, help="pretrainedResnet.tflite")
    parser.add_argument("pictures", type=Path, help="cifar10-sample.npz, as bench/README.md describes it")
    parser.add_argument("--seeds", type=int, default=3, help="the number of runs with the derived clip")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", ".* DP noise")
    data = np.load(options.pictures)
    x = data["x"].astype(np.float32)
    y = data["y"]
    original = fleetfed.build(options.model, input_range=(0, 255))
    devices = fleetfed.partition(x[:TRAINING_PICTURES], y[:TRAINING_PICTURES], devices=5)

    def report(title: str, run: fleetfed.Run) -> None:
        answers = np.asarray(run.predict(x[-TEST_PICTURES:])).argmax(-1)
        print(f"{title:<24}{np.mean(answers == y[-TEST_PICTURES:]):.1%}", flush=True)

    def train(**settings: Any) -> fleetfed.Run:
        return fleetfed.simulate(original, devices, ROUNDS, workers=1, progress=False, **settings)

    privacy = {"epsilon": 8, "participations": ROUNDS, "clip": CLIP}
    report("original", original)
    report("no DP", train())
    for seed in range(1, options.seeds + 1):
        report(f"epsilon 8, seed {seed}", train(privacy=privacy, seed=seed))
    with mock.patch(NOISE_LIMIT, return_value=math.inf):
        report("epsilon 8, fixed clip", train(privacy=privacy))


if __name__ == "__main__":
    main()
