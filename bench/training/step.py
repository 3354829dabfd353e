"""The CPU time of a training step, beside the forward pass, PyTorch and `tf.function`.

DATA is a directory with MLPerf Tiny's files in ``mlperf-tiny/``, and Ultralytics's int8 export of YOLOv8n for 192 x 192
pixels as ``cameras/yolov8n_192_full_integer_quant.tflite``. The first run has `make` install TensorFlow and PyTorch.

Each model is built with `fleetfed model build`. The frameworks train the same layers from the same weights, on the same
random batch, with Adam. Their first loss must match ours. Each side has one thread, in a process of its own. The sides
take turns, and a time is the median of the turns. A ratio is the median of the turns' ratios. The forward pass is that
of the float export in LiteRT, for the same batch. The memory is the peak of the process that takes our steps.

*Normalized* models are built with ``--examples``, and the frameworks then have batch normalization too. YOLOv8n learns
one class from cached features, as it does by default, while its forward pass is the whole network.

Exit status 1: a limit is missed. The limits on time cover all rows but YOLOv8n and the LSTM.

    python -m bench.training.step DATA
    python -m bench.training.step DATA --rows resnet8 digits --commit 27eb084d    # also times that commit's step
"""

from __future__ import annotations

import argparse
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import geometric_mean
from typing import Final

import numpy as np
from fleetfed_testing.releases import check_out

from bench import ROOT
from bench.support.process_usage import peak_megabytes
from bench.support.steps.job import Array, Job
from bench.support.steps.translate import fedkeeper_job, feedforward_job, lstm_job, yolo_job
from bench.support.steps.worker import Worker, started
from fleetfed.models.export.inference import make_inference_file
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model

MAX_MEAN_RATIO: Final = 0.9
MAX_RATIO: Final = 1.75
MAX_RESNET_MIB: Final = 85
MAX_LOSS_DIFFERENCE: Final = 1e-3
MAX_QUANTIZED_LOSS_DIFFERENCE: Final = 0.05
"""Our step keeps a quantized model's tensors in their ranges. The frameworks are spared that work."""
PEERS: Final = ("PyTorch", "tf.function")


@dataclass(frozen=True)
class Row:
    """One model.

    Attributes:
        source: a .tflite, where ``{data}`` stands for DATA, or a function that returns a Keras model.
        options: further options of `fleetfed model build`.
        examples: the shape of the random pictures that restore batch normalization; empty for none.
        brightest: the largest value of those pictures.
        make_job: describes the model for the frameworks.
        is_quantized: whether the source is an int8 file.
        has_limit: whether the limits on time cover it.
    """

    source: str
    options: str = ""
    examples: tuple[int, ...] = ()
    brightest: float = 1.0
    make_job: Callable[[bytes, Model, Array, Array], Job] = feedforward_job
    is_quantized: bool = False
    has_limit: bool = True

    def file(self, data: Path) -> Path | None:
        """Return the .tflite, or None for a Keras model."""
        return ROOT / self.source.format(data=data) if self.source.endswith(".tflite") else None


_RESNET: Final = "{data}/mlperf-tiny/pretrainedResnet.tflite"
_MOBILENET: Final = "{data}/mlperf-tiny/vww_96_float.tflite"
ROWS: Final = {
    "resnet8": Row(_RESNET),
    "resnet8-normalized": Row(_RESNET, examples=(16, 32, 32, 3), brightest=255.0),
    "ds-cnn": Row("{data}/mlperf-tiny/kws_ref_model_float32.tflite"),
    "mobilenet": Row(_MOBILENET),
    "mobilenet-normalized": Row(_MOBILENET, examples=(16, 96, 96, 3)),
    "autoencoder": Row("{data}/mlperf-tiny/ad01_fp32.tflite"),
    "digits": Row("examples/deployed/digits_int8.tflite", is_quantized=True),
    "fedkeeper-cnn": Row("fleetfed.models.zoo.models:fedkeeper_cnn", "--batch-size 10", make_job=fedkeeper_job),
    "yolov8n": Row(
        "{data}/cameras/yolov8n_192_full_integer_quant.tflite",
        "--train-class 0",
        make_job=yolo_job,
        is_quantized=True,
        has_limit=False,
    ),
    "lstm": Row("bench.support.architectures.motion:wrist_lstm", make_job=lstm_job, has_limit=False),
}


def build(row: Row, options: argparse.Namespace, out: Path, environment: Mapping[str, str]) -> Path:
    """Build a row's model with the code that ``environment`` selects, and return the trainable file."""
    file = row.file(options.data)
    python = sys.executable if file else options.tensorflow
    command = [python, "-m", "fleetfed.cli", "model", "build", str(file or row.source), *row.options.split()]
    if row.examples:
        examples = out.with_name("examples.npz")
        np.savez(examples, x=np.random.default_rng(1).uniform(0, row.brightest, row.examples).astype(np.float32))
        command += ["--examples", str(examples)]
    command += ["--name", out.name, "--out", str(out.parent)]
    variables = {**os.environ, **environment}
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=variables, check=False)
    if done.returncode:
        sys.exit(f"cannot build {row.source}: {done.stderr}")
    return out.with_suffix(".tflite")


def random_batch(card: ModelCard) -> tuple[Array, Array]:
    rng = np.random.default_rng(0)
    (fed,) = card.inputs
    low, high = fed.range or (0, 1)
    x = rng.uniform(low, high, (card.batch, *fed.shape)).astype(np.float32)
    if card.objects:
        y = np.zeros((card.batch, *(card.output.target_shape or ())), np.float32)
        y[:, :3, 1:] = rng.uniform(0.2, 0.6, (card.batch, 3, 4))
        return x, y
    if card.classes:
        return x, rng.integers(0, card.classes, card.batch, dtype=np.int32)
    return x, x if card.output.target_shape else np.empty((card.batch, 0), np.float32)


def write_sides(row: Row, options: argparse.Namespace, directory: Path) -> dict[str, Path]:
    """Write a row's batch, and return the file that each side opens."""
    trainable = build(row, options, directory / "ours", {})
    card = ModelCard.decode(trainable.with_suffix(".card").read_bytes())
    x, y = random_batch(card)
    np.savez(directory / "batch.npz", x=x, y=y)
    exported = directory / "exported.tflite"
    exported.write_bytes(make_inference_file(trainable.read_bytes()))
    job = directory / "job.pickle"
    with Model(trainable, card) as model:
        job.write_bytes(pickle.dumps(row.make_job((row.file(options.data) or exported).read_bytes(), model, x, y)))
    return {"forward": exported, "ours": trainable} | dict.fromkeys(PEERS, job)


def measure(
    row: Row, options: argparse.Namespace, shared: Mapping[str, Worker], earlier: Mapping[str, str]
) -> tuple[dict[str, Array], dict[str, float]]:
    """Return each side's milliseconds in each turn, and the peak MiB of each of our sides."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        files = write_sides(row, options, Path(directory))
        ours = {"ours": stack.enter_context(started(sys.executable, "on_litert"))}
        if options.commit:
            files[options.commit] = build(row, options, Path(directory, "earlier"), earlier)
            ours[options.commit] = stack.enter_context(started(sys.executable, "on_litert", environment=earlier))
        workers = {**shared, **ours}
        losses = {side: worker.open(files[side]) for side, worker in workers.items()}
        tolerance = MAX_QUANTIZED_LOSS_DIFFERENCE if row.is_quantized else MAX_LOSS_DIFFERENCE
        for peer in PEERS:
            if not abs(losses[peer] / losses["ours"] - 1) <= tolerance:
                sys.exit(f"{peer} trains another model than {row.source}: the losses are {losses}")
        turns = [[1e3 * worker.turn() for worker in workers.values()] for _ in range(options.turns)]
        peaks = {side: peak_megabytes(worker.process.pid) * 1e6 / 2**20 for side, worker in ours.items()}
    return dict(zip(workers, np.transpose(turns), strict=True)), peaks


def compare(options: argparse.Namespace, shared: Mapping[str, Worker], earlier: Mapping[str, str]) -> bool:
    """Print the table, and return whether the limits hold."""
    ours = ["ours", *filter(None, [options.commit])]
    titles = [f"{side} ms" for side in shared] + [f"{side} {unit}" for side in ours for unit in ("ms", "/ peer", "MiB")]
    print(f"{'model':<20}", *titles, sep="  ", flush=True)
    ratios: dict[str, list[float]] = {side: [] for side in ours}
    is_met = True
    for name in options.rows:
        times, peaks = measure(ROWS[name], options, shared, earlier)
        fastest = min((times[peer] for peer in PEERS), key=np.median)
        cells = [f"{np.median(times[side]):.2f}" for side in shared]
        for side in ours:
            ratio = float(np.median(times[side] / fastest))
            cells += [f"{np.median(times[side]):.2f}", f"{ratio:.2f}", f"{peaks[side]:.0f}"]
            if ROWS[name].has_limit:
                ratios[side].append(ratio)
        aligned = [cell.rjust(len(title)) for cell, title in zip(cells, titles, strict=True)]
        print(f"{name:<20}", *aligned, sep="  ", flush=True)
        is_met &= name != "resnet8" or peaks["ours"] <= MAX_RESNET_MIB
    count = len(ratios["ours"])
    for side in ours if count else ():
        mean, worst = geometric_mean(ratios[side]), max(ratios[side])
        print(f"{side} / fastest peer, over {count} rows: geometric mean {mean:.2f}, worst {worst:.2f}")
    print(f"Limits: {MAX_MEAN_RATIO} for the mean of all rows, {MAX_RATIO} for each, {MAX_RESNET_MIB} MiB for resnet8")
    if count == sum(row.has_limit for row in ROWS.values()):
        is_met &= geometric_mean(ratios["ours"]) <= MAX_MEAN_RATIO
    return is_met and all(ratio <= MAX_RATIO for ratio in ratios["ours"])


def installed_python(environment: str) -> str:
    """Return the Python of one of the Makefile's environments, which is created if it is missing."""
    if subprocess.call(["make", "--silent", f"{environment}/.ready"], cwd=ROOT):
        sys.exit(f"cannot create {environment}. Name an existing Python with --tensorflow or --torch")
    return str(ROOT / environment / "bin" / "python")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", metavar="DATA", type=lambda path: Path(path).absolute())
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--commit", help="an earlier commit, whose step is timed in the same turns")
    parser.add_argument("--tensorflow", metavar="PYTHON", help="has TensorFlow and FleetFed; default: .venv-tf")
    parser.add_argument("--torch", metavar="PYTHON", help="has PyTorch; default: .venv-torch")
    options = parser.parse_args()
    if options.turns < 1:
        parser.error("--turns must be at least 1")
    for name in options.rows:
        file = ROWS[name].file(options.data)
        if file and not file.is_file():
            parser.error(f"the row {name} needs {file}. Put it there, or choose other rows with --rows")
    options.tensorflow = options.tensorflow or installed_python(".venv-tf")
    options.torch = options.torch or installed_python(".venv-torch")
    with tempfile.TemporaryDirectory() as checkout, ExitStack() as stack:
        earlier = check_out(options.commit, Path(checkout)) if options.commit else {}
        shared = {
            "forward": stack.enter_context(started(sys.executable, "on_litert", "forward")),
            "PyTorch": stack.enter_context(started(options.torch, "on_torch")),
            "tf.function": stack.enter_context(started(options.tensorflow, "on_tensorflow")),
        }
        is_met = compare(options, shared, earlier)
    print("All limits are met." if is_met else "A limit is missed.")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
