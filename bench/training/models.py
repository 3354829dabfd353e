"""Build well-known architectures, verify them, and compare their training with TensorFlow's.

Each is built as users do it, `fleetfed model build FILE:FUNCTION`, which proves the file against Keras or rejects it.
Then a process with NumPy and a TFLite runtime trains it, and LiteRT's training step and TensorFlow's own compiled one
(`tf.function`, one thread) run in turns on one core. Times are processor times; a machine that is busy with other
things still adds 10 to 30 %. Results are kept in --runs: a second call goes on where the first one stopped.

    python -m bench.training.models lenet5 mlperf_resnet8
    python -m bench.training.models --keras-io             # only builds: 20 models from keras.io, with no options
    python -m bench.training.models --trained              # only builds: each after some training on raw units
    python -m bench.training.models --tflite .venv-tflite/bin/python --json
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np

from bench.training.model_on_device import random_examples
from fleetfed.models.builder.build import BUILDER_VERSION
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.optimizers import Sgd
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire import compression

HERE = Path(__file__).parent
QUIET = {"TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": "-1", "FLEETFED_CACHE": ""}

COLUMNS = (
    ("model", "{name}"),
    ("task", "{task}"),
    ("parameters", "{parameters:,}"),
    ("file kB", "{file_kb:.0f}"),
    ("first download kB", "{download_kb:.0f}"),
    ("build s", "{build_s:.0f}"),
    ("TensorFlow ms", "{tensorflow_ms:.1f}"),
    ("LiteRT ms", "{litert_ms:.1f}"),
    ("ratio", "{ratio:.2f}"),
    ("process MB", "{litert[peak_mb]:.0f}"),
    ("tflite-runtime ms", "{tflite[ms]:.1f}"),
    ("process MB", "{tflite[peak_mb]:.0f}"),
)


class Failed(Exception):
    """A step of the measurement ended with an error, which the message quotes."""


def run(command: list[Any]) -> tuple[str, float]:
    """Output of a command, and the processor seconds that it took."""
    before = os.times()
    arguments = [str(part) for part in command]
    done = subprocess.run(arguments, check=False, capture_output=True, text=True, env=os.environ | QUIET)
    after = os.times()
    if done.returncode:
        raise Failed(done.stderr.strip()[-1500:] or f"exit code {done.returncode}")
    return done.stdout, after.children_user + after.children_system - before.children_user - before.children_system


def build(make: Callable[[], Any], directory: Path) -> dict[str, Any]:
    """Build one architecture by the command line; this includes its verification."""
    name = make.__name__
    source = f"{make.__code__.co_filename}:{name}"
    command = [sys.executable, "-m", "fleetfed.cli", "model", "build", source, "--name", name]
    _, seconds = run([*command, "--out", directory, "--json"])
    card = ModelCard.decode((directory / f"{name}.card").read_bytes())
    data = (directory / f"{name}.tflite").read_bytes()
    return {
        "task": str(card.task),
        "parameters": card.parameters,
        "file_kb": len(data) / 1e3,
        "download_kb": len(compression.compress(data, level=3)) / 1e3,
        "build_s": seconds,
    }


def train(python: str | Path, path: Path, gradients: Path) -> dict[str, float]:
    """Train in a process as a device has it."""
    output, _ = run([python, HERE / "model_on_device.py", path, "--gradients", gradients])
    result: dict[str, float] = json.loads(output)
    if not result["last_loss"] < result["first_loss"]:
        raise Failed(f"the loss does not fall: {result['first_loss']} to {result['last_loss']}")
    return result


def difference(one: Path, other: Path) -> float:
    """How far two runtimes' gradients are apart: the norm of the difference over the norm.

    Of the full batches the best one counts: in deep nets some activation may lie within rounding of a ReLU's corner.
    """
    with np.load(one) as a, np.load(other) as b:
        apart = {name: float(np.linalg.norm(a[name] - b[name]) / np.linalg.norm(a[name])) for name in a.files}
    return max(min(apart["full0"], apart["full1"], apart["full2"]), apart["short"])


def step_times(make: Callable[[], Any], path: Path, rounds: int = 5, steps: int = 4) -> tuple[float, float]:
    """Milliseconds of a training step of TensorFlow and of LiteRT, in turns on one core: medians."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    import tensorflow as tf

    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    card = ModelCard.decode(path.with_suffix(".card").read_bytes())
    x, y = random_examples(card, card.batch, 0)
    order = np.arange(card.batch)
    with Model(path, card) as built:
        sides: tuple[Callable[[], Any], Callable[[], Any]] = (
            tensorflow_step(make(), card, x, y),
            lambda: built.train_epoch(x, y, optimizer=Sgd(lr=1e-3, momentum=0.9), order=order),
        )
        times: tuple[list[float], list[float]] = ([], [])
        for side in sides:
            side()
        for _ in range(rounds):
            for side, taken in zip(sides, times, strict=True):
                for _ in range(steps):
                    start = time.process_time()
                    side()
                    taken.append(time.process_time() - start)
    return 1e3 * float(np.median(times[0])), 1e3 * float(np.median(times[1]))


def tensorflow_step(model: Any, card: ModelCard, x: Any, y: Any) -> Callable[[], Any]:
    """A compiled step of plain descent with the loss that the model was compiled with."""
    import tensorflow as tf

    columns = [tf.constant(x[each.name]) for each in card.inputs] if x.dtype.names else [tf.constant(x)]
    if card.task is Task.RECONSTRUCTION:
        y = x
    elif card.output.loss.startswith("categorical"):
        y = np.eye(card.classes, dtype=np.float32)[y]
    elif card.task is Task.CLASSIFICATION and card.output.shape[-1] == 1:
        y = y[..., None].astype(np.float32)
    target = tf.constant(y)
    variables = [variable.value for variable in model.trainable_weights]

    @tf.function(autograph=False)  # type: ignore[untyped-decorator]
    def step(target: Any, *columns: Any) -> Any:
        feed = columns if len(columns) > 1 else columns[0]
        with tf.GradientTape() as tape:
            loss = model.compute_loss(x=feed, y=target, y_pred=model(feed, training=True))
        for variable, gradient in zip(variables, tape.gradient(loss, variables), strict=True):
            variable.assign_sub(1e-3 * tf.convert_to_tensor(gradient))
        return loss

    return lambda: step(target, *columns).numpy()


def measure(make: Callable[[], Any], directory: Path, tflite: Path | None) -> dict[str, Any]:
    """All that the table says of one architecture; ``error`` where it failed."""
    name = make.__name__
    path, gradients = directory / f"{name}.tflite", directory / f"{name}.litert.npz"
    result: dict[str, Any] = {"name": name, "builder": BUILDER_VERSION}
    try:
        result |= build(make, directory)
        result["litert"] = train(sys.executable, path, gradients)
        with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
            times = pool.submit(step_times, make, path).result()
        result["tensorflow_ms"], result["litert_ms"] = times
        result["ratio"] = times[1] / times[0]
        if tflite:
            other = directory / f"{name}.tflite.npz"
            result["tflite"] = train(tflite, path, other)
            result["runtimes_differ_by"] = difference(gradients, other)
            other.unlink()
        gradients.unlink()
    except Failed as error:
        result["error"] = str(error)
    return result


def try_keras_io() -> int:
    """Build each model of `architectures.keras_io` with no options, and print the outcome."""
    import fleetfed
    from bench.support.architectures.keras_io import MODELS

    built = 0
    for make in MODELS:
        try:
            card = fleetfed.build(make()).card
        except ConfigError as error:
            print(f"{make.__name__}: rejected: {error}", flush=True)
        else:
            built += 1
            print(f"{make.__name__}: {card.task}, {card.parameters:,} trained parameters", flush=True)
    print(f"{built} of {len(MODELS)} models build with no options.")
    return 0


def train_on_raw_units(model: Any, steps: int = 8) -> None:
    """Train a model on inputs like sensor counts, which leaves moving variances of 10^4 and more."""
    import keras

    from fleetfed.models.builder.layers import layers_of

    rng = np.random.default_rng(0)
    # A subclassed model knows only the shape that it was built with.
    inputs = getattr(model, "inputs", None) or [keras.Input(model.get_build_config()["input_shape"][1:])]
    columns = []
    for each in inputs:
        shape = (4, *each.shape[1:])
        values = rng.integers(0, 2, shape) if "int" in each.dtype else rng.normal(500, 1000, shape)
        columns.append(values.astype(each.dtype))
    x = columns if len(columns) > 1 else columns[0]
    for layer in layers_of(model):
        if isinstance(layer, keras.layers.BatchNormalization):
            # A few steps then move the statistics as far as hundreds do.
            layer.momentum = 0.5
    # One loss fits every output. The model keeps the loss and the optimizer that it was compiled with.
    trainee = keras.Model(inputs, getattr(model, "outputs", None) or model(inputs[0]))
    trainee.compile("adam", "mse", run_eagerly=True)
    y = rng.random(trainee(x).shape, np.float32)
    for _ in range(steps):
        trainee.train_on_batch(x, y)


def build_trained(make: Callable[[], Any]) -> str:
    """Train an architecture and build it; return why it was rejected, or an empty string."""
    import keras

    import fleetfed

    keras.utils.set_random_seed(0)
    model = make()
    train_on_raw_units(model)
    try:
        fleetfed.build(model)
    except ConfigError as error:
        return str(error)
    return ""


def try_trained(makers: list[Callable[[], Any]]) -> int:
    """Build each architecture after some training, and print the outcome."""
    built = 0
    for make in makers:
        rejection = build_trained(make)
        built += not rejection
        print(f"{make.__name__}: {f'rejected: {rejection}' if rejection else 'built'}", flush=True)
    print(f"{built} of {len(makers)} trained models build.")
    return 0 if built == len(makers) else 1


def table(results: list[dict[str, Any]]) -> str:
    """The results as Markdown, with their median below."""
    rows = [[title for title, _ in COLUMNS], ["---"] + ["---:"] * (len(COLUMNS) - 1)]
    for result in results:
        if "error" in result:
            rows.append([result["name"], "failed: " + result["error"].splitlines()[-1][:200]])
            continue
        forms = [form for _, form in COLUMNS if "tflite" in result or "tflite[" not in form]
        rows.append([form.format(**result) for form in forms])
    ratios = [result["ratio"] for result in results if "ratio" in result]
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    if ratios:
        lines += ["", f"LiteRT / TensorFlow: median {np.median(ratios):.2f}, largest {max(ratios):.2f}."]
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="of `bench/support/architectures`; all without one")
    parser.add_argument("--tflite", type=Path, metavar="PYTHON", help="also train under this one's tflite-runtime")
    parser.add_argument("--runs", type=Path, default=Path("runs/models"), help="where files and results are kept")
    parser.add_argument("--again", action="store_true", help="measure also what was measured with this builder")
    parser.add_argument("--keras-io", action="store_true", help="build the models of keras_io.py instead")
    parser.add_argument("--trained", action="store_true", help="only build, after some training on raw units")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    os.environ.update(QUIET)
    if options.keras_io:
        return try_keras_io()
    from bench.support.architectures import ARCHITECTURES

    unknown = set(options.names) - set(ARCHITECTURES)
    if unknown:
        parser.error(f"no architecture is called {', '.join(sorted(unknown))}; there are {', '.join(ARCHITECTURES)}")
    if options.trained:
        return try_trained([ARCHITECTURES[name] for name in options.names or ARCHITECTURES])
    options.runs.mkdir(parents=True, exist_ok=True)
    results = []
    for name in options.names or ARCHITECTURES:
        kept = options.runs / f"{name}.json"
        result = json.loads(kept.read_text()) if kept.exists() and not options.again else {}
        if result.get("builder") != BUILDER_VERSION or "error" in result or (options.tflite and "tflite" not in result):
            print(f"{name} …", file=sys.stderr, flush=True)
            result = measure(ARCHITECTURES[name], options.runs, options.tflite)
            kept.write_text(json.dumps(result, indent=1))
        results.append(result)
    print(json.dumps(results, indent=1) if options.json else table(results))
    return 1 if any("error" in result for result in results) else 0


if __name__ == "__main__":
    sys.exit(main())
