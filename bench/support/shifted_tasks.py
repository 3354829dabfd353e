"""The seven classifiers of `bench.learning.few_rounds`, each with examples in its old and in a new condition."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from scipy import ndimage
from scipy.spatial.transform import Rotation

from bench import ROOT
from bench.support.torch_twin import save_layers

MAX_EXAMPLES: Final = 1000
OLD_SPEAKERS: Final = 4
OLD_HOMES: Final = 5
TRAINING_DAYS: Final = 60
HAND_SIGN_ROWS: Final = slice(293, -169)
"""The file of hand signs was trained on a table with these rows."""


class Examples(NamedTuple):
    """Real-valued inputs and their classes."""

    x: Any
    y: Any

    def rows(self, selected: Any) -> Examples:
        return Examples(self.x[selected], self.y[selected])

    def shuffled(self) -> Examples:
        return self.rows(np.random.default_rng(0).permutation(len(self.y)))

    def limited(self) -> Examples:
        return Examples(self.x[:MAX_EXAMPLES].astype(np.float32), self.y[:MAX_EXAMPLES].astype(int))


class Condition(NamedTuple):
    """The examples that devices draw from, and those that score a file."""

    pool: Examples
    test: Examples

    def changed(self, change: Callable[[Any], Any]) -> Condition:
        return Condition(*(Examples(change(x), y) for x, y in self))


class ShiftedTask(NamedTuple):
    """A deployed file, its two conditions, and the classes of a fleet that sees only a few. The first is rare."""

    file: Path
    old: Condition
    new: Condition
    few_classes: tuple[int, ...]


def _task(file: Path, old: Condition, new: Condition | Callable[[Any], Any], few: tuple[int, ...]) -> ShiftedTask:
    old = Condition(old.pool.limited(), old.test.limited())
    new = new if isinstance(new, Condition) else old.changed(new)
    return ShiftedTask(file, old, Condition(new.pool.limited(), new.test.limited()), few)


def digits(data: Path, files: Path) -> ShiftedTask:
    """README's digits, moved by one pixel."""
    from sklearn.datasets import load_digits

    x, y = load_digits(return_X_y=True)
    every = Examples(x.reshape(-1, 8, 8, 1) / 16, y)
    old = Condition(every.rows(slice(600, 1400)), every.rows(slice(1400, None)))
    return _task(ROOT / "examples/deployed/digits_int8.tflite", old, lambda x: np.roll(x, 1, axis=2), (1, 4, 8))


def speech(data: Path, files: Path) -> ShiftedTask:
    """Spoken digits of two new speakers."""
    every, is_old, take = _spoken_digits(data)
    old = Condition(*(every.rows(is_old & rows).shuffled() for rows in (take < 4, (take >= 4) & (take < 10))))
    new = Condition(*(every.rows(~is_old & rows).shuffled() for rows in (take >= 20, take < 20)))
    return _task(files / "speech.tflite", old, new, (0, 3, 7))


def wifi(data: Path, files: Path) -> ShiftedTask:
    """Floors of a campus, after half of its access points are gone."""
    every = _floors(data)
    remains = np.random.default_rng(0).random(every.x.shape[1]) > 0.5
    old = Condition(every.rows(slice(1, None, 3)), every.rows(slice(2, None, 3)))
    return _task(files / "wifi.tflite", old, lambda x: x * remains, (1, 2, 5, 9))


def appliances(data: Path, files: Path) -> ShiftedTask:
    """Daily load curves of appliances in five other homes."""

    def condition(homes: slice) -> Condition:
        days = slice(TRAINING_DAYS, 80), slice(100, None)
        return Condition(*(_load_curves(data, homes, part).shuffled() for part in days))

    return _task(files / "appliances.tflite", condition(slice(OLD_HOMES)), condition(slice(OLD_HOMES, None)), (1, 4, 7))


def hands(data: Path, files: Path) -> ShiftedTask:
    """Key points of hand signs, tilted by 23 degrees."""
    table = np.loadtxt(files / "hands.csv", delimiter=",", dtype=np.float32)[HAND_SIGN_ROWS]
    every = Examples(table[:, 1:], table[:, 0]).shuffled()
    turn = Rotation.from_rotvec([0, 0, -0.4]).as_matrix()[:2, :2]

    def tilt(x: Any) -> Any:
        points = (x.reshape(len(x), -1, 2) @ turn).reshape(x.shape)
        return points / np.abs(points).max(axis=1, keepdims=True)

    old = Condition(every.rows(slice(1000)), every.rows(slice(1000, 2000)))
    return _task(files / "hands.tflite", old, tilt, (3, 5, 8))


def mnist(data: Path, files: Path) -> ShiftedTask:
    """MNIST, turned by 30 degrees."""
    arrays = np.load(data / "mnist.npz")
    every = Examples(arrays["x_test"][:2000, ..., None] / 255, arrays["y_test"])
    old = Condition(every.rows(slice(1000)), every.rows(slice(1000, 2000)))
    return _task(files / "mnist.tflite", old, lambda x: ndimage.rotate(x, 30, (1, 2), False, order=1), (2, 5, 7))


def activity(data: Path, files: Path) -> ShiftedTask:
    """Shoulder exercises, with a tilted watch."""
    arrays = np.load(data / "projects/watch.npz")
    every = Examples(arrays["x"] / 16, arrays["y"])
    turn = Rotation.from_rotvec([0.5, 0.3, 0.4]).as_matrix()
    old = Condition(*(every.rows(slice(first, None, 4)).shuffled() for first in (1, 3)))
    file = data / "own-files/activity.tflite"
    return _task(file, old, lambda x: (x.reshape(len(x), -1, 3) @ turn).reshape(x.shape), (0, 2, 5))


TASKS: Final = {task.__name__: task for task in (digits, speech, wifi, appliances, hands, mnist, activity)}


def _spoken_digits(data: Path) -> tuple[Examples, Any, Any]:
    arrays = np.load(data / "projects/speech.npz")
    return Examples(arrays["x"].astype(np.float32), arrays["y"]), arrays["speaker"] < OLD_SPEAKERS, arrays["take"]


def _floors(data: Path) -> Examples:
    arrays = np.load(data / "projects/wifi.npz")
    floors = np.unique(5 * arrays["building"] + arrays["floor"], return_inverse=True)[1]
    return Examples((arrays["rss"].astype(np.float32) + 110) / 110, floors)


def _load_curves(data: Path, homes: slice, days: slice) -> Examples:
    load = np.load(data / "projects/meters.npz")["load"][homes, days].swapaxes(2, 3).astype(np.float32)
    return Examples(load.reshape(-1, load.shape[3]), np.indices(load.shape[:3])[2].ravel())


def train_original(name: str, data: Path) -> tuple[Any, Examples]:
    """Return the Keras model of speech, mnist, wifi or appliances as its owner has trained it, and its examples."""
    import keras
    from keras import layers

    def block(filters: int) -> list[Any]:
        return [
            layers.Conv1D(filters, 3),
            layers.BatchNormalization(momentum=0.9),
            layers.ReLU(),
            layers.MaxPooling1D(),
        ]

    keras.utils.set_random_seed(1)
    if name == "speech":
        every, is_old, take = _spoken_digits(data)
        examples, epochs = every.rows(is_old & (take >= 10)), 12
        body = [*block(24), *block(32), layers.Flatten(), layers.Dropout(0.3)]
    elif name == "mnist":
        arrays = np.load(data / "mnist.npz")
        examples = Examples((arrays["x_train"][:8000, ..., None] / 255).astype(np.float32), arrays["y_train"][:8000])
        epochs, body = 4, []
        for filters in (8, 16):
            body += [layers.Conv2D(filters, 3, activation="relu"), layers.MaxPooling2D()]
        body += [layers.Flatten(), layers.Dropout(0.3)]
    elif name == "wifi":
        examples, epochs = _floors(data).rows(slice(None, None, 3)), 60
        body = [layers.Dense(32, "relu"), layers.Dropout(0.2), layers.Dense(32, "relu")]
    else:
        examples, epochs = _load_curves(data, slice(OLD_HOMES), slice(TRAINING_DAYS)), 15
        body = [layers.Dense(64, "relu"), layers.Dense(32, "relu")]
    head = layers.Dense(int(examples.y.max()) + 1, "softmax")
    model = keras.Sequential([keras.Input(examples.x.shape[1:]), *body, head])
    model.compile("adam", "sparse_categorical_crossentropy")
    model.fit(*examples, epochs=epochs, batch_size=32, verbose=0)
    return model, examples


def make_originals(data: Path, files: Path) -> None:
    """Train and convert the four files that have no public original. The one for MNIST is int8."""
    import tensorflow as tf

    files.mkdir(parents=True, exist_ok=True)
    for name in ("speech", "mnist", "wifi", "appliances"):
        model, examples = train_original(name, data)
        model.save(files / f"{name}.keras")
        save_layers(model, files / f"{name}.npz")
        converter = tf.lite.TFLiteConverter.from_keras_model(model)
        if name == "mnist":
            converter.optimizations = [tf.lite.Optimize.DEFAULT]
            converter.representative_dataset = [[example[None]] for example in examples.x[:300]].__iter__
            converter.inference_input_type = converter.inference_output_type = tf.int8
        (files / f"{name}.tflite").write_bytes(converter.convert())
