"""Covers the losses, metrics, restored normalization and optimizers of imported models, against those of Keras."""

import numpy as np
import pytest
from fleetfed_testing.imported_cases import OPTIMIZERS, leave_and_check
from fleetfed_testing.operator_cases import MARKS, Weights, convert, stored_values, tf

from fleetfed.models.assembly.samples import as_examples, random_targets
from fleetfed.models.importer.build import build
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.model.arrays import join, part_of
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.optimizers import RmsProp, Sgd
from fleetfed.shared.model.table import read_weights, split_weights

pytestmark = MARKS
keras = tf.keras
losses, metrics = keras.losses, keras.metrics


class Reference:
    """The weights of an imported model as Keras variables, in place of the `Weights` that it was converted from."""

    def __init__(self, data, built, weights):
        self._weights, self._normalizations, self.variables = weights, [], []
        self.is_training = False
        stored, card = stored_values(data), built.card
        first = split_weights(read_weights(built.data, card.table), card.table)
        self._scaled, originals = [], []
        for slot, values in zip(card.tensors, first, strict=True):
            role = slot.name.rpartition("/")[2]
            if role == "gamma":
                self._normalizations.append(keras.layers.BatchNormalization(momentum=0.9))
                self._normalizations[-1].build((None, 1, 1, slot.size))
            if slot.name in stored:
                self.variables.append(keras.Variable(values))
                self._scaled.append((self.variables[-1], stored[slot.name] / values))
                originals += stored[slot.name].ravel().tolist()
            else:
                self.variables.append(getattr(self._normalizations[-1], role))
                self.variables[-1].assign(values)
        self._places = {value: place for place, value in enumerate(originals)}

    def __call__(self, *shape, name=""):
        original = self._weights(*shape, name=name).numpy()
        if original.item(0) not in self._places:
            return original
        flat = tf.concat([tf.reshape(variable * gain, [-1]) for variable, gain in self._scaled], 0)
        return tf.gather(flat, np.vectorize(self._places.get)(original))

    def normalized(self, x, number):
        return self._normalizations[number](x, training=self.is_training) if self._normalizations else x

    def flat(self):
        return np.concatenate([np.ravel(each) for each in self.variables])

    def gradients(self, loss_of, batch, w):
        """Return the loss of a training batch, and the gradient of each variable."""
        self.is_training = True
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(loss_of(batch) * w)
        self.is_training = False
        sources = [each.value for each in self.variables]
        return loss, tape.gradient(loss, sources, unconnected_gradients="zero")


class Unnormalized(Weights):
    def normalized(self, x, number):
        return x


def keras_optimizer(rule):
    if isinstance(rule, Sgd):
        return keras.optimizers.SGD(rule.lr, rule.momentum, clipnorm=rule.clip_norm)
    if isinstance(rule, RmsProp):
        return keras.optimizers.RMSprop(rule.lr, rule.rho, epsilon=rule.epsilon, clipnorm=rule.clip_norm)
    return keras.optimizers.Adam(
        rule.lr, rule.beta1, rule.beta2, rule.epsilon, weight_decay=rule.weight_decay, clipnorm=rule.clip_norm
    )


def compare(name, tmp_path, function, shapes, loss, metric=None, *, batch=4, restore=False, **options):
    """Import a function, and compare it with Keras on a full batch and a short one. Return its card.

    ``function`` maps `Weights` and the inputs to a dictionary of outputs. ``loss`` and ``metric`` are functions of
    Keras, and ``loss`` may be a dictionary with one for each output.
    """
    weights, rng, count = Unnormalized(), np.random.default_rng(0), max(2 * batch - 1, 2)
    specs = [tf.TensorSpec((1, *shape), name=each) for each, shape in shapes.items()]
    data = convert(lambda *inputs: function(weights, *inputs), *specs)
    inputs = {each: rng.uniform(-1, 1, (count, *shape)).astype(np.float32) for each, shape in shapes.items()}
    examples = inputs["x"] * 0.5 if restore else None
    built = build(data, ImportOptions(name="case", batch_size=batch, clip=True, examples=examples, **options))
    card, reference = built.card, Reference(data, built, weights)
    x = as_examples(card, [inputs[each.name] for each in card.inputs])
    y = random_targets(card, count, rng)

    def outputs_of(chosen):
        return function(reference, *(each[chosen] for each in inputs.values()))

    def measure(functions, chosen):
        total = 0.0
        for key, scores in outputs_of(chosen).items():
            target = x if card.task is Task.RECONSTRUCTION else part_of(y, key)
            measured = functions[key] if isinstance(functions, dict) else functions
            total += tf.reduce_mean(tf.reshape(measured(target[chosen], scores), [len(chosen), -1]), 1)
        return total

    everything, w = np.arange(count), rng.uniform(0.5, 2, batch).astype(np.float32)
    scores = {key: each.numpy() for key, each in outputs_of(everything).items()}
    expected = {"x": x, "y": y, "w": w, "losses": measure(loss, everything)}
    expected["scores"] = join(scores) if len(scores) > 1 else scores["y"]
    expected["metric"] = np.sum(measure(metric or loss, everything))
    start = [each.numpy() for each in reference.variables]
    first = reference.flat()
    expected["loss"], gradients = reference.gradients(lambda chosen: measure(loss, chosen), everything[:batch], w)
    expected["gradient"] = np.concatenate([np.ravel(each) for each in gradients])
    for key, rule in OPTIMIZERS.items():
        optimizer = keras_optimizer(rule)
        for variable, values in zip(reference.variables, start, strict=True):
            variable.assign(values)
        for part in (everything[:batch], everything[batch:]):
            _, gradients = reference.gradients(lambda chosen: measure(loss, chosen), part, 1.0)
            pairs = zip(gradients, reference.variables, strict=True)
            optimizer.apply_gradients([(gradient, each) for gradient, each in pairs if each.trainable])
        expected[key] = reference.flat() - first
    leave_and_check(built, name, tmp_path, expected)
    return card


def dense(w, x, units, name=""):
    return tf.tensordot(x, w(x.shape[-1], units, name=name), 1) + w(units, name=name)


def network(units, last=tf.identity):
    return lambda w, x: {"y": last(dense(w, tf.tanh(dense(w, x, 6, "hidden")), units))}


def convolutional(w, x):
    x = tf.nn.relu(w.normalized(tf.nn.conv2d(x, w(3, 3, 2, 4), 1, "SAME") + w(4), 0))
    x = tf.nn.max_pool2d(x, 2, 2, "VALID")
    x = tf.nn.relu6(w.normalized(tf.nn.depthwise_conv2d(x, w(2, 2, 4, 2), [1] * 4, "SAME") + w(8), 1))
    x = w.normalized(tf.nn.conv2d(x, w(1, 1, 8, 5), 1, "SAME") + w(5), 2)
    return {"y": tf.nn.softmax(dense(w, tf.reduce_mean(tf.tanh(x), [1, 2]), 3))}


def from_logits(y, scores):
    return losses.sparse_categorical_crossentropy(y, scores, from_logits=True)


def binary(function):
    return lambda y, scores: function(np.float32(y).reshape(scores.shape), scores)


CLASSES = losses.sparse_categorical_crossentropy, metrics.sparse_categorical_accuracy
LABELS = binary(losses.binary_crossentropy), binary(metrics.binary_accuracy)
ERRORS = losses.MSE, metrics.MAE
TASKS = {
    "softmax": (network(3, tf.nn.softmax), (5,), *CLASSES, "", Task.CLASSIFICATION),
    "steps": (network(3, tf.nn.softmax), (4, 5), *CLASSES, "", Task.CLASSIFICATION),
    "logits": (network(3), (5,), from_logits, CLASSES[1], "classification", Task.CLASSIFICATION),
    "log_softmax": (network(3, tf.nn.log_softmax), (5,), from_logits, CLASSES[1], "", Task.CLASSIFICATION),
    "binary": (network(1, tf.sigmoid), (5,), *LABELS, "", Task.CLASSIFICATION),
    "labels": (network(3, tf.sigmoid), (5,), *LABELS, "", Task.MULTI_LABEL),
    "regression": (network(2), (5,), *ERRORS, "", Task.REGRESSION),
    "reconstruction": (network(5, tf.sigmoid), (5,), *ERRORS, "reconstruction", Task.RECONSTRUCTION),
}


@pytest.mark.parametrize("name", TASKS)
def test_loss_metric_and_steps_of_each_task_match_keras(name, tmp_path):
    function, shape, loss, metric, given, found = TASKS[name]
    assert compare(name, tmp_path, function, {"x": shape}, loss, metric, objective=given).task is found


@pytest.mark.parametrize("batch", [1, 2])
def test_steps_with_a_tiny_batch_match_keras(batch, tmp_path):
    compare(f"batch-{batch}", tmp_path, convolutional, {"x": (6, 4, 2)}, *CLASSES, batch=batch)


def test_restored_normalization_with_live_statistics_matches_keras(tmp_path, monkeypatch):
    # This input is too small to count as a picture. A larger one rounds more than the comparison tolerates.
    monkeypatch.setattr("fleetfed.models.importer.normalization.takes_only_pictures", lambda _: True)
    card = compare("normalization", tmp_path, convolutional, {"x": (6, 4, 2)}, *CLASSES, restore=True)
    assert len(card.statistics) == 6


def test_last_layer_on_a_frozen_base_matches_keras(tmp_path):
    def function(w, x):
        pooled = tf.nn.avg_pool2d(tf.nn.max_pool2d(x, 2, 1, "SAME"), 3, 1, "SAME")
        return convolutional(w, pooled)

    card = compare("frozen", tmp_path, function, {"x": (40, 40, 2)}, *CLASSES, last_layers=1)
    assert card.features is not None


def test_several_inputs_and_outputs_match_keras(tmp_path):
    def function(w, left, right):
        hidden = tf.tanh(dense(w, left, 6, "left")) * tf.tanh(dense(w, right, 6, "right"))
        return {"kind": tf.nn.softmax(dense(w, hidden, 3)), "size": dense(w, hidden, 2)}

    loss = {"kind": CLASSES[0], "size": ERRORS[0]}
    card = compare("several", tmp_path, function, {"left": (5,), "right": (4,)}, loss)
    assert {each.name: each.task for each in card.outputs} == {"kind": Task.CLASSIFICATION, "size": Task.REGRESSION}
