"""Train a linear classifier in a fleet, with NumPy alone: no .tflite, and no other runtime on the device.

Make the first weights and a model of them, on any machine::

    python linear.py                                             # writes linear.npz
    fleetfed model build linear.npz --classes 10                # writes models/linear.safetensors and its card

On each device, in ``device.toml``, with this file beside it::

    trainer = "linear:trainer"

    [data]
    path = "data.npz"

At the coordinator, in ``coordinator.toml``::

    evaluator = "linear:measure"

    [model]
    file = "models/linear.safetensors"
"""

from pathlib import Path

import numpy as np

FEATURES, CLASSES = 64, 10
RATE, BATCH = 0.1, 16


class LinearTrainer:
    """Multinomial logistic regression by gradient descent."""

    def __init__(self, settings):
        # The coordinator imports this file too, and its container image has no fleetfed.device.
        from fleetfed.device import TrainingData

        self.data = TrainingData(settings.data)

    def prepare(self, card):
        """Say what there is to train on; whatever is raised here is told to the person at the device."""
        training, held_out = self.data.read(None)
        return f"{len(training) + len(held_out)} examples"

    def train(self, task):
        """Return what the weights have become on this device's data."""
        from fleetfed.device import Trained

        training, _ = self.data.read(None)
        weights = task.tensors()
        losses = []
        for _ in range(task.training.epochs):
            order = task.rng.permutation(len(training))
            for start in range(0, len(order), BATCH):
                x, y = training.batch(order[start : start + BATCH])
                losses.append(step(weights, x.reshape(len(x), -1), y))
        return Trained.from_tensors(task, weights, examples=len(training), training_loss=float(np.mean(losses)))


def step(weights, x, y):
    """Descend once on a batch, in place; return its mean loss before."""
    probability = softmax(x @ weights["kernel"] + weights["bias"])
    loss = -np.log(probability[np.arange(len(y)), y] + 1e-9).mean()
    error = probability
    error[np.arange(len(y)), y] -= 1
    weights["kernel"] -= RATE * x.T @ error / len(y)
    weights["bias"] -= RATE * error.mean(axis=0)
    return loss


def softmax(scores):
    """Probabilities along the last axis."""
    powers = np.exp(scores - scores.max(axis=1, keepdims=True))
    return powers / powers.sum(axis=1, keepdims=True)


def trainer(settings):
    """The device calls this once, with its settings."""
    return LinearTrainer(settings)


def measure(weights):
    """The coordinator calls this with every new version's weights."""
    with np.load(Path(__file__).with_name("validation.npz")) as data:
        x, y = data["x"], data["y"]
    probability = softmax(x.reshape(len(x), -1) @ weights["kernel"] + weights["bias"])
    return {
        "accuracy": float((probability.argmax(axis=1) == y).mean()),
        "loss": float(-np.log(probability[np.arange(len(y)), y] + 1e-9).mean()),
    }


if __name__ == "__main__":
    np.savez("linear.npz", kernel=np.zeros((FEATURES, CLASSES), np.float32), bias=np.zeros(CLASSES, np.float32))
