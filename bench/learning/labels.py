"""Measure what few labels can do for README's int8 digit reader, and which kinds of labels do harm.

Five simulated devices train for 30 rounds, with default settings. A plain runtime scores the last version's
written-back file on 397 other pictures, so no release gate protects a row.
The limits are the original file, and a fleet with all 800 labels.

    python -m bench.learning.labels
    python -m bench.learning.labels --seeds 1
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import numpy as np
from sklearn.datasets import load_digits

import fleetfed
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.runtime.installed import make_interpreter

ORIGINAL: Final = Path(__file__).parents[2] / "examples/deployed/digits_int8.tflite"
ROUNDS: Final = 30
_REHEARSED_PICTURES: Final = slice(0, 64)
_DEVICE_PICTURES: Final = np.arange(600, 1400)
_TEST_PICTURES: Final = slice(1400, None)


@dataclass(frozen=True, slots=True)
class Row:
    """One fleet. ``labels`` counts each device's, and ``shift`` is the cameras' offset in pixels."""

    title: str
    labels: int = 20
    source: Literal["random", "mistakes", "answers"] = "random"
    rehearses: bool = False
    devices: int = 5
    shift: int = 1


ROWS: Final = (
    Row("20 random labels a device"),
    Row("All 160 labels a device", labels=160),
    Row("20 random labels, real examples and eight epochs", rehearses=True),
    Row("The model's own answers", source="answers"),
    Row("50 random labels in one place", labels=50, devices=1),
    Row("Not shifted: 20 random labels", shift=0),
    Row("Not shifted: only mistakes", source="mistakes", shift=0),
)


def answers(file: bytes, pictures: Array) -> Array:
    """Return the classes that the application gets for uint8 pictures of shape (n, 8, 8, 1)."""
    model = make_interpreter(model_content=file)
    model.allocate_tensors()
    classes = []
    for picture in pictures:
        model.set_tensor(model.get_input_details()[0]["index"], (picture[None].astype(np.int16) - 128).astype(np.int8))
        model.invoke()
        classes.append(model.get_tensor(model.get_output_details()[0]["index"]).argmax())
    return np.array(classes)


def measure(row: Row, seed: int) -> tuple[float, float]:
    """Return the accuracy of the original and of the trained file, from 0 to 1."""
    values, truth = load_digits(return_X_y=True)
    unshifted = np.rint(values * 255 / 16).astype(np.uint8).reshape(-1, 8, 8, 1)
    pictures = np.roll(unshifted, row.shift, axis=2)
    original_answers = answers(ORIGINAL.read_bytes(), pictures)
    labels = original_answers if row.source == "answers" else truth

    rng = np.random.default_rng(seed)
    data = []
    for device in range(row.devices):
        seen = _DEVICE_PICTURES[device :: row.devices]
        if row.source == "mistakes":
            seen = seen[original_answers[seen] != truth[seen]]
        chosen = rng.permutation(seen)[: row.labels]
        data.append((pictures[chosen], labels[chosen]))

    examples = unshifted[_REHEARSED_PICTURES] if row.rehearses else None
    model = fleetfed.build(ORIGINAL, examples=examples, rehearse=row.rehearses)
    epochs = 8 if row.rehearses else None
    mode = "secure" if row.devices > 1 else "plain"
    run = fleetfed.simulate(
        model, data, ROUNDS, mode=mode, epochs=epochs, seed=seed, allow_low_score=True, progress=False
    )
    trained_answers = answers(run.to_tflite(), pictures[_TEST_PICTURES])
    expected = truth[_TEST_PICTURES]
    return np.mean(original_answers[_TEST_PICTURES] == expected), np.mean(trained_answers == expected)


def main() -> None:
    """Print a table of mean accuracies."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    seeds = parser.parse_args().seeds
    print("| Labels | Original | Trained |\n|---|---|---|")
    for row in ROWS:
        before, after = 100 * np.mean([measure(row, seed) for seed in seeds], axis=0)
        print(f"| {row.title} | {before:.1f} % | {after:.1f} % |", flush=True)


if __name__ == "__main__":
    main()
