"""Train a scikit-learn network in a fleet: see ``linear.py`` for the settings; only the code differs.

::

    python sklearn_net.py                                        # writes sklearn_net.npz
    fleetfed model build sklearn_net.npz --classes 10
"""

from pathlib import Path

import numpy as np
from sklearn.neural_network import MLPClassifier

FEATURES, CLASSES = 64, 10


def network():
    """A network that knows its shapes and classes, before it has seen any data."""
    model = MLPClassifier(hidden_layer_sizes=(32,), learning_rate_init=0.003, random_state=0)
    return model.partial_fit(np.zeros((1, FEATURES)), [0], classes=np.arange(CLASSES))


def tensors(model):
    """Its weights by name."""
    parts = {f"layer{i}/kernel": kernel for i, kernel in enumerate(model.coefs_)}
    return parts | {f"layer{i}/bias": bias for i, bias in enumerate(model.intercepts_)}


def load_tensors(model, weights):
    """Give it other weights."""
    for i, (kernel, bias) in enumerate(zip(model.coefs_, model.intercepts_, strict=True)):
        kernel[...] = weights[f"layer{i}/kernel"]
        bias[...] = weights[f"layer{i}/bias"]


class NetworkTrainer:
    """What the device calls in each round."""

    def __init__(self, settings):
        # The coordinator imports this file too, and its container image has no fleetfed.device.
        from fleetfed.device import TrainingData

        self.data = TrainingData(settings.data)

    def prepare(self, card):
        """Say what there is to train on."""
        training, held_out = self.data.read(None)
        return f"{len(training) + len(held_out)} examples"

    def train(self, task):
        """Return what the weights have become on this device's data."""
        from fleetfed.device import Trained

        training, _ = self.data.read(None)
        model = network()
        load_tensors(model, task.tensors())
        losses = []
        for _ in range(task.training.epochs):
            order = task.rng.permutation(len(training))
            for start in range(0, len(order), 16):
                x, y = training.batch(order[start : start + 16])
                losses.append(model.partial_fit(x.reshape(len(x), -1), y).loss_)
        return Trained.from_tensors(task, tensors(model), examples=len(training), training_loss=float(np.mean(losses)))


def trainer(settings):
    """The device calls this once, with its settings."""
    return NetworkTrainer(settings)


def measure(weights):
    """The coordinator calls this with every new version's weights."""
    with np.load(Path(__file__).with_name("validation.npz")) as data:
        x, y = data["x"], data["y"]
    model = network()
    load_tensors(model, weights)
    return {"accuracy": float(model.score(x.reshape(len(x), -1), y))}


if __name__ == "__main__":
    np.savez("sklearn_net.npz", **tensors(network()))
