"""Eight public Keras projects as federated tasks.

Each has its author's layers, loss, optimizer and batch size, unless its docstring says otherwise. Most have fewer
examples and rounds. Keras is imported only when a model is made, so that listing the projects is fast.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from bench.support.fedavg import Array, Examples

Arrays = Mapping[str, Array]


@dataclass(frozen=True)
class Metric:
    """How a project is scored.

    Attributes:
        name: The metric's name.
        of: Scores a model's outputs for the test inputs.
        trivial: The score of the best constant answer.
        is_error: Whether lower is better.
    """

    name: str
    of: Callable[[Array], float]
    trivial: float
    is_error: bool = False

    def gain(self, score: float) -> float:
        """Return by how much a score is better than the trivial one."""
        return self.trivial - score if self.is_error else score - self.trivial


@dataclass(frozen=True, kw_only=True)
class Project:
    """A model with its data and its training settings.

    Attributes:
        make_model: Takes the module ``keras``, and returns the compiled model.
        devices: Each device's examples.
        test_inputs: The inputs of examples that no device has.
        balanced: Whether devices weight their classes.
    """

    make_model: Callable[[Any], Any]
    devices: list[Examples]
    test_inputs: Array
    metric: Metric
    rounds: int
    epochs: int = 1
    batch_size: int = 32
    balanced: bool = False

    def model(self, seed: int) -> Any:
        """Return a new compiled model. The seed decides its weights."""
        import keras

        keras.utils.set_random_seed(seed)
        return self.make_model(keras)


def _sequential(keras: Any, layers: list[Any], optimizer: Any, loss: Any) -> Any:
    model = keras.Sequential(layers)
    model.compile(optimizer, loss)
    return model


def _split(x: Array, y: Array, device: Array, is_test: Array) -> tuple[list[Examples], Array, Array]:
    """Return each device's examples, the test inputs and the test targets."""
    x = x.astype(np.int32 if x.dtype.kind == "i" else np.float32)
    masks = [(device == number) & ~is_test for number in np.unique(device[~is_test])]
    return [(x[mask], y[mask]) for mask in masks], x[is_test], y[is_test]


def _random_fifth(count: int) -> Array:
    return np.random.default_rng(0).random(count) < 0.2


def _dirichlet_devices(classes: Array, devices: int, alpha: float) -> Array:
    """Return each example's device, with Dirichlet shares of each class."""
    rng = np.random.default_rng(0)
    device = np.zeros(len(classes), int)
    for value in np.unique(classes):
        members = classes == value
        device[members] = rng.choice(devices, members.sum(), p=rng.dirichlet([alpha] * devices))
    return device


def _accuracy(labels: Array, decide: Callable[[Array], Array] = lambda outputs: outputs.argmax(-1)) -> Metric:
    majority = np.bincount(labels.ravel()).max() / labels.size
    return Metric("accuracy", lambda outputs: float(np.mean(decide(outputs) == labels)), float(majority))


def failures(data: Arrays) -> Project:
    """GeorgStag/flwr-example: find a milling machine's failures, which are 3 % of the examples.

    Each device oversamples its failures. The test set stays as it is.
    """
    torque_and_wear = data["x"][:, 3:] / [10, 100]
    count = len(torque_and_wear)
    devices, test_x, test_y = _split(
        torque_and_wear, data["y"].astype(int), np.arange(count) // 2000, _random_fifth(count)
    )
    rng = np.random.default_rng(0)
    oversampled = []
    for x, y in devices:
        normal = np.flatnonzero(y == 0)
        rows = np.concatenate([normal, rng.choice(np.flatnonzero(y), len(normal))])
        oversampled.append((x[rows], y[rows]))

    def make_model(keras: Any) -> Any:
        dense = keras.layers.Dense
        layers = [keras.Input((2,)), dense(40, "relu"), dense(20), dense(10), dense(1, "sigmoid")]
        return _sequential(keras, layers, "sgd", "binary_crossentropy")

    def balanced_accuracy(outputs: Array) -> float:
        is_right = (outputs[:, -1] > 0.5) == test_y
        return float(np.mean([is_right[test_y == label].mean() for label in (0, 1)]))

    metric = Metric("balanced accuracy", balanced_accuracy, 0.5)
    return Project(make_model=make_model, devices=oversampled, test_inputs=test_x, metric=metric, rounds=50)


def wifi(data: Arrays) -> Project:
    """kyeongsoo/indoor_localization: building and floor as eight labels, without pretraining. A device is a phone."""
    strengths = data["rss"].astype(np.float32)
    x = (strengths - strengths.mean(axis=1, keepdims=True)) / strengths.std(axis=1, keepdims=True)
    y = np.hstack([np.eye(3)[data["building"]], np.eye(5)[data["floor"]]]).astype(np.float32)
    devices, test_x, test_y = _split(x, y, data["phone"], _random_fifth(len(x)))

    def make_model(keras: Any) -> Any:
        hidden = [keras.layers.Dense(units, "relu", use_bias=False) for units in (256, 128, 64)]
        layers = [keras.Input((520,)), *hidden, keras.layers.Dense(8, "sigmoid", use_bias=False)]
        return _sequential(keras, layers, "adam", "binary_crossentropy")

    def place(labels: Array) -> Array:
        return np.asarray(5 * labels[:, :3].argmax(axis=1) + labels[:, 3:].argmax(axis=1))

    metric = _accuracy(place(test_y), place)
    return Project(make_model=make_model, devices=devices, test_inputs=test_x, metric=metric, rounds=20, batch_size=10)


def watch(data: Arrays) -> Project:
    """getalp/PerCom2021-FL's dense network, with class weights, on seglearn's exercises. A device is a wearer."""
    y = data["y"].astype(int)
    devices, test_x, test_y = _split(data["x"] / 16, y, data["wearer"], _random_fifth(len(y)))

    def make_model(keras: Any) -> Any:
        layers = [keras.Input((128, 6)), keras.layers.Flatten()]
        for units in (400, 100):
            layers += [keras.layers.Dense(units, "relu"), keras.layers.Dropout(0.5)]
        layers.append(keras.layers.Dense(7, "softmax"))
        return _sequential(keras, layers, "sgd", "sparse_categorical_crossentropy")

    return Project(
        make_model=make_model,
        devices=devices,
        test_inputs=test_x,
        metric=_accuracy(test_y),
        rounds=30,
        epochs=5,
        balanced=True,
    )


def speech(data: Arrays) -> Project:
    """adhishthite/sound-mnist: spoken digits, from the first 6 of 20 frames. A device is a speaker.

    Adam replaces the author's Adadelta, which devices cannot run. The five batch normalizations have a momentum of 0.9,
    as on devices. With Keras's 0.99, the control's moving statistics would lag for the whole run.
    """
    kept = data["take"] < 25
    x = data["x"][kept][:, :, :6, None]
    devices, test_x, test_y = _split(x, data["y"][kept].astype(int), data["speaker"][kept], data["take"][kept] < 5)

    def make_model(keras: Any) -> Any:
        layers = [keras.Input((20, 6, 1))]
        for filters in (32, 48, 120):
            layers.append(keras.layers.Conv2D(filters, 2, activation="relu"))
            layers.append(keras.layers.BatchNormalization(momentum=0.9))
        layers += [keras.layers.MaxPooling2D(), keras.layers.Dropout(0.25), keras.layers.Flatten()]
        for units, rate in ((128, 0.25), (64, 0.4)):
            layers.append(keras.layers.Dense(units, "relu"))
            layers += [keras.layers.BatchNormalization(momentum=0.9), keras.layers.Dropout(rate)]
        layers.append(keras.layers.Dense(10, "softmax"))
        return _sequential(keras, layers, "adam", "sparse_categorical_crossentropy")

    return Project(
        make_model=make_model, devices=devices, test_inputs=test_x, metric=_accuracy(test_y), rounds=50, batch_size=64
    )


def meters(data: Arrays) -> Project:
    """fredrikofstad/FL-Appliance-Energy-Prediction-and-Classification: name an appliance from its load on one day.

    A device is a home.
    """
    load = data["load"].transpose(0, 1, 3, 2)
    home, day, appliance = np.indices(load.shape[:3]).reshape(3, -1)
    devices, test_x, test_y = _split(load.reshape(-1, 1, 96), appliance, home, day >= 100)

    def make_model(keras: Any) -> Any:
        layers = [keras.Input((1, 96)), keras.layers.SimpleRNN(64), keras.layers.Dense(10, "sigmoid")]
        return _sequential(keras, layers, "sgd", "sparse_categorical_crossentropy")

    return Project(
        make_model=make_model,
        devices=devices,
        test_inputs=test_x,
        metric=_accuracy(test_y),
        rounds=200,
        epochs=2,
        batch_size=96,
    )


def turbofan(data: Arrays) -> Project:
    """umbertogriffo/Predictive-Maintenance-using-LSTM: an engine's remaining life, from every eighth window.

    A device has ten engines.
    """
    cycle = data["cycle"]
    values = np.column_stack([cycle / cycle.max(), data["values"] / 255])
    ends = np.flatnonzero((cycle > 50) & (cycle % 8 == 0))
    windows = values[ends[:, None] + np.arange(-50, 0)]
    engine = data["engine"][ends].astype(int)
    remaining = np.bincount(data["engine"])[engine] - cycle[ends]
    devices, test_x, test_y = _split(windows, remaining.astype(np.float32)[:, None], (engine - 1) // 10, engine > 80)

    def make_model(keras: Any) -> Any:
        layers = [keras.Input((50, 25)), keras.layers.LSTM(100, return_sequences=True), keras.layers.Dropout(0.2)]
        layers += [keras.layers.LSTM(50), keras.layers.Dropout(0.2), keras.layers.Dense(1)]
        return _sequential(keras, layers, "rmsprop", "mse")

    def rmse(outputs: Array) -> float:
        return float(np.sqrt(np.mean((outputs.reshape(test_y.shape) - test_y) ** 2)))

    metric = Metric("RMSE", rmse, float(test_y.std()), is_error=True)
    return Project(make_model=make_model, devices=devices, test_inputs=test_x, metric=metric, rounds=50, batch_size=200)


def energy(data: Arrays) -> Project:
    """FedAIoT's appliance energy task, in Keras and at a tenth of its learning rate: predict log watt-hours.

    The 16 devices differ in their targets.
    """
    x = data["x"].clip(*np.percentile(data["x"], [10, 90], axis=0))
    x = (x - x.mean(axis=0)) / x.std(axis=0)
    y = np.log(data["y"].astype(np.float32))
    decile = y.argsort(stable=True).argsort() * 10 // len(y)
    devices, test_x, test_y = _split(x, y[:, None], _dirichlet_devices(decile, 16, alpha=0.5), _random_fifth(len(x)))

    def make_model(keras: Any) -> Any:
        layers = [keras.Input(x.shape[1:])]
        for units in (210, 420, 840, 420, 210):
            layers += [keras.layers.Dense(units, "relu"), keras.layers.Dropout(0.3)]
        layers.append(keras.layers.Dense(1))
        return _sequential(keras, layers, "sgd", "mse")

    def r_squared(outputs: Array) -> float:
        return float(1 - np.mean((outputs.reshape(test_y.shape) - test_y) ** 2) / test_y.var())

    metric = Metric("R²", r_squared, 0.0)
    return Project(make_model=make_model, devices=devices, test_inputs=test_x, metric=metric, rounds=120)


def plays(data: Arrays) -> Project:
    """TensorFlow Federated's next-character task, with LSTMs of 64 units instead of 256. A device is a role.

    It has five long roles, because the loss leaves its first plateau only after hundreds of steps in a row.
    """
    roles = 5
    lines = 200
    length = 80
    alphabet, characters = np.unique(data["text"], return_inverse=True)
    texts = np.split(characters, np.cumsum(data["lengths"])[:-1])[-roles:]
    rows = np.concatenate([text[: lines * (length + 1)].reshape(lines, length + 1) for text in texts])
    role, line = np.divmod(np.arange(len(rows)), lines)
    devices, test_x, test_y = _split(rows[:, :-1], rows[:, 1:], role, line >= 0.85 * lines)

    def make_model(keras: Any) -> Any:
        layers = [keras.Input((length,), dtype="int32"), keras.layers.Embedding(len(alphabet), 8)]
        layers += [keras.layers.LSTM(64, return_sequences=True) for _ in range(2)]
        layers.append(keras.layers.Dense(len(alphabet)))
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        return _sequential(keras, layers, keras.optimizers.SGD(1.0), loss)

    return Project(
        make_model=make_model, devices=devices, test_inputs=test_x, metric=_accuracy(test_y), rounds=70, batch_size=4
    )


PROJECTS: Final = {
    project.__name__: project for project in (failures, wifi, watch, speech, meters, turbofan, energy, plays)
}
"""Each project takes the arrays of the file with its name."""
