"""Ordinary .tflite files beside the Keras builder: build time, the cost of a step, and accuracy after drift.

MODELS is a directory with MLPerf Tiny's published .tflite files and its ``pretrainedResnet.h5``. IMAGES is an .npz with
at least 2,064 images of CIFAR-10 as ``x`` and ``y``. Every file is built as users do it, with `fleetfed model build`.
Times are CPU times, with those of child processes. The Keras file needs TensorFlow. It and the simulations are
kept in --runs, so a second call resumes.

For the drift, five devices each get 200 images that are blurred and dimmed, and train for five rounds. Each file
trains with default settings. The Keras original brings its own optimizer, so it is also compared with the restored
import under Adam at a rate of 0.0001 and with ``statistics_rounds=2``. The next 64 clean images restore batch
normalization. The last 1,000 are the test set, both drifted and clean.

The parts pixels and write-back need no TensorFlow. `bench.learning.deployed` shows what applications gain.

    python -m bench.learning.imported mlperf-tiny cifar10-sample.npz
    python -m bench.learning.imported mlperf-tiny cifar10-sample.npz --parts build step
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any, Final

import numpy as np

import fleetfed
from bench.support.imported_pictures import compare_inputs, int8_accuracy, time_write_backs
from bench.training.model_on_device import random_examples
from fleetfed.sdk.models import as_run
from fleetfed.shared.model.runtime.interpreter import Adam, Model

NEEDS_KERAS: Final = ("build", "step", "drift", "cache")
PARTS: Final = (*NEEDS_KERAS, "pixels", "write-back")
INT8: Final = "pretrainedResnet_quant.tflite"
KERAS: Final = "pretrainedResnet.h5"
BUILD_LIMIT: Final = 0.1
STEP_LIMIT: Final = 1.5
GAP_LIMIT: Final = 1.5
WRITE_BACK_LIMIT: Final = 2.0
ADAPTING: Final[dict[str, Any]] = {"optimizer": "adam", "learning_rate": 1e-4, "statistics_rounds": 2}
CACHE_LIMIT: Final = 1 / 3


def build(source: Path, out: Path, name: str, *options: str, cache: str = "") -> float:
    """Build a model in a new process, and return the CPU seconds that it took."""
    command = [sys.executable, "-m", "fleetfed.cli", "model", "build", str(source), "--out", str(out), "--name", name]
    before = os.times()
    subprocess.run([*command, *options], check=True, capture_output=True, env=os.environ | {"FLEETFED_CACHE": cache})
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system


def keras_seconds(models: Path, runs: Path) -> float:
    """Build the Keras original unless an earlier call has, and return the CPU seconds that it took."""
    record = runs / "keras.json"
    if not record.exists():
        record.write_text(json.dumps(build(models / KERAS, runs, "keras", "--input-range", "0", "255")))
    return float(json.loads(record.read_text()))


def step_cost(model: Path) -> dict[str, float]:
    command = [sys.executable, "-m", "bench.training.model_on_device", str(model), "--steps", "8"]
    cost: dict[str, float] = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    return cost


def losses_on_one_batch(path: Path) -> tuple[float, float]:
    """Return the loss on random examples before and after ten steps with the optimizer that the import chose."""
    card = as_run(path).card
    rate = card.optimizer and card.optimizer.learning_rate
    assert isinstance(rate, float)
    (x, y), optimizer = random_examples(card, card.batch, 0), Adam(lr=rate)
    with Model(path, card) as model:
        losses = [model.train_epoch(x, y, optimizer=optimizer, order=np.arange(card.batch)) for _ in range(11)]
    return losses[0], losses[-1]


def compare_builds(models: Path, runs: Path) -> bool:
    keras, good = keras_seconds(models, runs), True
    print(f"\n{'file':<32}{'build s':>9}{'of Keras':>10}{'loss before':>13}{'after':>9}")
    print(f"{KERAS:<32}{keras:9.1f}{1:10.2f}")
    for path in sorted(models.glob("*.tflite")):
        seconds = build(path, runs, "each")
        before, after = losses_on_one_batch(runs / "each.tflite")
        print(f"{path.name:<32}{seconds:9.1f}{seconds / keras:10.2f}{before:13.3g}{after:9.3g}")
        good &= seconds <= BUILD_LIMIT * keras and after < before
    return good


def compare_steps(runs: Path) -> bool:
    names = "keras", "restored", "folded"
    # Turns, because the machine's speed changes.
    turns = [{name: step_cost(runs / f"{name}.tflite") for name in names} for _ in range(3)]
    best = {name: {key: min(turn[name][key] for turn in turns) for key in ("ms", "peak_mb")} for name in names}
    print(f"\n{'ResNet-8, batch 16':<20}{'step ms':>9}{'of Keras':>10}{'process MB':>12}{'of Keras':>10}")
    good = True
    for name, cost in best.items():
        time, memory = (cost[key] / best["keras"][key] for key in ("ms", "peak_mb"))
        print(f"{name:<20}{cost['ms']:9.0f}{time:10.2f}{cost['peak_mb']:12.0f}{memory:10.2f}")
        good &= max(time, memory) <= STEP_LIMIT
    return good


def compare_accuracy(original: Path, clean: Any, y: Any, runs: Path, seeds: list[int]) -> bool:
    blurred = sum(np.roll(clean, shift, 2) for shift in (-1, 0, 1)) / 3
    x = (blurred * np.array([0.6, 0.5, 0.35], np.float32)).astype(np.float32)
    devices = [(x[first : first + 200], y[first : first + 200]) for first in range(0, 1000, 200)]
    test = x[1064:2064], y[1064:2064]
    before = (int8_accuracy(original.read_bytes(), each[1064:2064], test[1]) for each in (x, clean))
    print("\nThe int8 file, untrained: {:.1f} % drifted, {:.1f} % clean".format(*before))
    print(f"{'start':<12}{'settings':<12}{'drifted %':>10}{'written back %':>16}{'clean %':>9}", flush=True)

    def mean_scores(name: str, settings: dict[str, Any]) -> Any:
        start, label, scores = as_run(runs / f"{name}.tflite"), "adapting" if settings else "default", []
        for seed in seeds:
            checkpoint = runs / f"{name}-{label}-{seed}-{start.sha256[:8]}.checkpoint"
            run = fleetfed.simulate(
                start, devices, 5, seed=seed, workers=1, progress=False, checkpoint=checkpoint, **settings
            )
            new, old = (100 * np.mean(run.predict(each[1064:2064]).argmax(1) == test[1]) for each in (x, clean))
            scores.append((new, np.nan if name == "keras" else int8_accuracy(run.to_tflite(original), *test), old))
        means = np.mean(scores, axis=0)
        print("{:<12}{:<12}{:10.1f}{:16.1f}{:9.1f}".format(name, label, *means), flush=True)
        return means

    imports = [mean_scores("folded", {}), mean_scores("restored", {}), mean_scores("restored", ADAPTING)]
    mean_scores("keras", {})
    gap = mean_scores("keras", ADAPTING)[0] - imports[-1][0]
    loss = max(trained - written for trained, written, _ in imports)
    print(f"Below the Keras original: {gap:.1f} points. Limit: {GAP_LIMIT}")
    print(f"Lost by writing back: {loss:.1f} points. Limit: {WRITE_BACK_LIMIT}")
    return bool(gap <= GAP_LIMIT and loss <= WRITE_BACK_LIMIT)


def compare_second_builds(models: Path, runs: Path) -> bool:
    """Build the Keras original again: from the same file, and in Python with other weights, which needs a trace."""
    script = (
        "import keras, sys, time, fleetfed; model = keras.models.load_model(sys.argv[1]); "
        "model.set_weights([each * 0.99 for each in model.get_weights()]); began = time.process_time(); "
        "fleetfed.build(model); print(time.process_time() - began)"
    )
    with tempfile.TemporaryDirectory() as cache:
        first, second = (build(models / KERAS, runs, "again", cache=cache) for _ in range(2))
        in_python = []
        for directory in ("", cache):
            command, environment = [sys.executable, "-c", script, str(models / KERAS)], {"FLEETFED_CACHE": directory}
            done = subprocess.run(command, check=True, capture_output=True, env=os.environ | environment)
            in_python.append(float(done.stdout.split()[-1]))
    print(f"\n{'Keras ResNet-8':<24}{'first s':>9}{'second s':>10}{'ratio':>7}")
    print(f"{'model build':<24}{first:9.1f}{second:10.1f}{second / first:7.2f}")
    print(f"{'Python, other weights':<24}{in_python[0]:9.1f}{in_python[1]:10.1f}{in_python[1] / in_python[0]:7.2f}")
    return max(second / first, in_python[1] / in_python[0]) <= CACHE_LIMIT


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", type=Path)
    parser.add_argument("images", type=Path)
    parser.add_argument("--mobilenet", type=Path, help="Coral's mobilenet_v1_0.25_128_quant.tflite")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--runs", type=Path, default=Path("runs/imported"), help="where built files are kept")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "data of .* looks like raw units|.* was imported|the data lacks")
    options.runs.mkdir(parents=True, exist_ok=True)
    stored, original = np.load(options.images), options.models / INT8
    clean = stored["x"].astype(np.float32)
    np.savez(options.runs / "examples.npz", x=clean[1000:1064])
    if set(options.parts) & set(NEEDS_KERAS):
        keras_seconds(options.models, options.runs)
        build(original, options.runs, "restored", "--examples", str(options.runs / "examples.npz"))
        build(original, options.runs, "folded")
    files = [*sorted(options.models.glob("*.tflite")), *filter(None, [options.mobilenet])]
    results = []
    if "pixels" in options.parts:
        results.append(compare_inputs(files, stored["x"][:50]))
    if "write-back" in options.parts:
        results.append(time_write_backs(files))
    if "build" in options.parts:
        results.append(compare_builds(options.models, options.runs))
    if "step" in options.parts:
        results.append(compare_steps(options.runs))
    if "drift" in options.parts:
        results.append(compare_accuracy(original, clean, stored["y"], options.runs, options.seeds))
    if "cache" in options.parts:
        results.append(compare_second_builds(options.models, options.runs))
    print("\nAll limits are met." if all(results) else "\nA limit is missed.")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
