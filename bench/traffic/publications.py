"""Measure the patch of an export that is published again after more training: exact, and rounded with ``--after``.

Ten simulated devices train a built-in model for 20 rounds, each on up to 200 examples per round. Devices hold the
export of one version and receive that of a later one. Accuracy is that of the last export, with and without rounding.

    python -m bench.traffic.publications mnist.npz
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from bench.support import mnist
from fleetfed import Run, partition, simulate
from fleetfed.models import zoo
from fleetfed.models.export.compare import predict
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.models.export.rounding import round_to_patch
from fleetfed.sdk.data.datasets import digits
from fleetfed.shared.patch.file_patch import make_file_patch
from fleetfed.shared.wire.compression import compress

MODELS = ("digits", "fedkeeper_dense", "fedkeeper_cnn")
ROUNDS, BETWEEN, DEVICES, TESTED = 20, (1, 5, 10), 10, 1000
TRAINING: dict[str, Any] = {"optimizer": "adam", "learning_rate": 0.003, "samples": 200}


def versions(name: str, x: NDArray[np.float32], y: NDArray[np.int64]) -> list[bytes]:
    """Return the model file after each round."""
    devices, runs = partition(x, y, devices=DEVICES, by="iid"), list[Run]()
    for _ in range(ROUNDS):
        runs.append(simulate(runs[-1] if runs else name, devices, 1, holdout=0, workers=1, progress=False, **TRAINING))
    return [run.model for run in runs]


def main() -> None:
    path = mnist.parser(__doc__).parse_args().mnist
    training, testing = mnist.load(path, "train"), mnist.load(path, "test")
    large, test = (training.x, training.y.astype(np.int64)), (testing.x[:TESTED], testing.y[:TESTED])
    small = digits()
    print(f"{'':26}{'whole file':>12}" + "".join(f"{f'after {n} more':>18}" for n in BETWEEN) + f"{'accuracy':>10}")
    for name in MODELS:
        x, y = (small.x[TESTED // 2 :], small.y[TESTED // 2 :]) if name == "digits" else large
        x_test, y_test = (small.x[: TESTED // 2], small.y[: TESTED // 2]) if name == "digits" else test
        exports = [make_inference_file(file) for file in versions(name, x, y)]
        latest, table = exports[-1], inference_card(exports[-1], zoo.load_card(name)).table
        whole = len(compress(latest, level=3))
        rounded = [round_to_patch(exports[-1 - n], latest, table) for n in BETWEEN]
        for how, file, patches in (
            ("as it is", latest, [make_file_patch(exports[-1 - n], latest) for n in BETWEEN]),
            ("--after", rounded[-1].file, [each.patch for each in rounded]),
        ):
            row = "".join(f"{f'{len(patch):,} ({len(patch) / whole:.0%})':>18}" for patch in patches)
            accuracy = float((predict(file, x_test).argmax(axis=1) == y_test).mean())
            print(f"{name:16}{how:10}{whole:12,}{row}{accuracy:10.4f}", flush=True)


if __name__ == "__main__":
    main()
