"""By default, a trained classifier rehearses blends of a device's own examples, and keeps the classes that it lacks."""

import math
from dataclasses import replace

import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema
from fleetfed_testing.deployed import (
    DIGITS_INT8,
    dense,
    digits,
    imported,
    perceptron,
    run_as_application,
    without_blends,
)
from fleetfed_testing.small_graphs import append, graph_of, numbers

import fleetfed
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.blends import Blender
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.rehearsal import local_batch_size
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import TrainingCancelledError, TrainingTask, UnfitPlanError
from fleetfed.models.export.graph import Operator
from fleetfed.sdk.run import Run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.ordinary.teacher import read_teacher
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.training.features import uncached
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Training

pytestmark = pytest.mark.filterwarnings("ignore:the data lacks")

MODEL = imported(DIGITS_INT8.read_bytes())


def train(built, rounds, data, **settings) -> Run:
    start = Run(model=built.data, card=built.card)
    return fleetfed.simulate(start, data, rounds, workers=1, progress=False, allow_low_score=True, **settings)


def task_of(built, directory, **fields) -> TrainingTask:
    defaults = {"training": Training(), "rng": np.random.default_rng(1), "cancelled": lambda: False}
    return TrainingTask(
        eligibility=Eligibility(), card=built.card, model=built.save(directory), since=1, round=1, **defaults | fields
    )


def blender_of(built, directory, x, y, count=40, **fields):
    data = dataset.load(DataConfig(), built.card, arrays=(x, y))
    teacher = Model(built.data, built.card)
    teacher.set_weights(read_teacher(built.data, built.card))
    return Blender(task_of(built, directory, **fields), teacher, data, uncached, count, 0.0), teacher


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"last_layers": 1}, {"examples": digits(0, 64)[0]}], ids=list)
def test_fleet_with_two_classes_learns_them_and_keeps_the_others(options) -> None:
    (x, y), (clean, labels), (shifted, _) = digits(600, 1400, 1), digits(1400, 1797), digits(1400, 1797, 1)
    devices = [(x[np.isin(y, (3, 8))][half::2], y[np.isin(y, (3, 8))][half::2]) for half in (0, 1)]
    is_seen, built = np.isin(labels, (3, 8)), imported(DIGITS_INT8.read_bytes(), **options)
    kept = []
    for model in (built, without_blends(built)):
        file = train(model, 10, devices, learning_rate=5e-3).to_tflite()
        assert np.mean(run_as_application(file, shifted[is_seen]).argmax(1) == labels[is_seen]) > 0.6
        kept.append(np.mean(run_as_application(file, clean[~is_seen]).argmax(1) == labels[~is_seen]))
    assert kept[0] > max(0.8, kept[1] + 0.1)


@pytest.mark.long
def test_added_class_is_learned_and_leaves_the_inputs_of_absent_classes() -> None:
    (x, y), (clean, labels) = digits(600, 1400), digits(1400, 1797)
    old, new = x[y < 3], x[y == 7].swapaxes(1, 2)
    x, y = np.r_[old, new], np.r_[y[y < 3], [10] * len(new)]
    built = imported(DIGITS_INT8.read_bytes(), add_classes=1)
    taken = []
    for model in (built, without_blends(built)):
        file = train(model, 10, [(x[::2], y[::2]), (x[1::2], y[1::2])]).to_tflite()
        found = np.mean(run_as_application(file, clean[labels == 7].swapaxes(1, 2)).argmax(1) == 10)
        taken.append(np.mean(run_as_application(file, clean[labels >= 3]).argmax(1) == 10))
        assert found > 0.5
    assert taken[0] < min(0.05, taken[1] / 2)


@pytest.mark.long_cases
@pytest.mark.parametrize("ending", [Operator.SOFTMAX, Operator.LOGISTIC], ids=["one label", "several"])
def test_blends_come_from_the_old_classes_and_deny_the_added_one(tmp_path, ending) -> None:
    built, y = imported(perceptron(5, 3, ending=ending), add_classes=1), np.array([0, 3, 2, 1, 3, 0])
    x = numbers(6, 5) + 1000 * (y == 3)[:, None]
    blender, teacher = blender_of(built, tmp_path, x, y if ending is Operator.SOFTMAX else np.eye(4)[y])
    blends, logits = blender.draw(teacher, 40)
    assert np.abs(blends).max() < 100
    assert (logits[:, 3] <= np.minimum(logits[:, :3].min(axis=1), -10)).all()
    assert blender.weight == 2 / 4


@pytest.mark.long
def test_device_with_only_the_added_class_still_teaches_it() -> None:
    built = imported(perceptron(5, 3, ending=Operator.SOFTMAX), add_classes=1)
    history = train(built, 2, [(numbers(30, 5) + 3, np.full(30, 3))] * 2).history
    assert history[1]["holdout_loss"] < history[0]["holdout_loss"]


@pytest.mark.long
def test_blends_change_neither_counts_nor_scores() -> None:
    devices = [digits(600, 700), digits(700, 800)]
    blended, plain = (train(each, 1, devices, learning_rate=1e-9).history[0] for each in (MODEL, without_blends(MODEL)))
    for key in ("examples", "holdout_accuracy", "holdout_loss", "training_loss"):
        assert blended[key] == pytest.approx(plain[key], rel=1e-3), key


def test_targets_are_the_answers_of_the_first_weights_whatever_the_version(tmp_path) -> None:
    data = bytearray(MODEL.data)
    slot = MODEL.card.tensors[0]
    data[slot.offset : slot.end] = bytes(slot.end - slot.offset)
    blender, model = blender_of(replace(MODEL, data=bytes(data)), tmp_path, *digits(0, 50))
    x, logits = blender.draw(model, 40)
    assert np.exp(logits) == pytest.approx(Model(MODEL.data, MODEL.card).infer(x), abs=1e-5)
    assert len(np.unique(logits.argmax(1))) > 4


def test_blends_weigh_more_if_more_classes_are_missing(tmp_path) -> None:
    x, y = digits(0, 30)
    weights = [blender_of(MODEL, tmp_path, x[y < classes], y[y < classes])[0].weight for classes in (10, 5, 1)]
    assert weights[0] <= 1 < weights[1] < weights[2] <= 3


def test_blends_weigh_less_if_the_original_has_much_to_learn(tmp_path) -> None:
    right, wrong = (blender_of(MODEL, tmp_path, *digits(0, 30, shift))[0].weight for shift in (0, 2))
    assert wrong < right / 2


def test_columns_keep_their_units_and_a_constant_column_its_value(tmp_path) -> None:
    built = imported(perceptron(3, 4, ending=Operator.SOFTMAX))
    x = (numbers(30, 3) * [0.01, 100, 0] + [5, -2000, 7]).astype(np.float32)
    blender, model = blender_of(built, tmp_path, x, np.arange(30) % 4)
    blends, _ = blender.draw(model, 40)
    assert blends.mean(0) == pytest.approx([5, -2000, 7], rel=0.05)
    assert (blends.std(0)[:2] / x.std(0)[:2]) == pytest.approx([1.5, 1.5], abs=0.7)
    assert blends[:, 2] == pytest.approx(7)


def test_one_wrong_example_is_enough_and_a_long_training_repeats_the_blends(tmp_path) -> None:
    x, y = digits(0, 1)
    blender, model = blender_of(MODEL, tmp_path, x, y + 1, count=100_000)
    assert len(blender) < 1000
    first, _ = blender.draw(model, len(blender))
    assert np.isfinite(first).all()
    assert np.array_equal(blender.draw(model, 5)[0], first[:5])


def with_roots(columns):
    """Import a classifier whose answer is not finite if an input is negative."""
    graph = perceptron(columns, 3)
    last = graph.body.operators[0]
    last.inputs[0] = append(graph, Operator.SQRT, 0, shape=(1, columns))
    graph.body.operators.reverse()
    graph.body.outputs = list(last.outputs)
    return imported(graph, objective="classification")


def test_blends_that_the_model_cannot_compute_are_left_out(tmp_path) -> None:
    blender, model = blender_of(with_roots(2), tmp_path, np.abs(numbers(30, 2)), np.arange(30) % 3)
    assert 0 < len(blender) < 40
    assert np.isfinite(blender.draw(model, 80)[1]).all()


def test_blend_that_the_model_rejects_does_not_cost_the_others_of_its_batch(tmp_path) -> None:
    graph = graph_of(1, 2)
    doubled = append(graph, Operator.ADD, 0, 0, shape=(1, 2), options="Add")
    indices = append(graph, Operator.CAST, doubled, shape=(1, 2))
    graph.body.tensors[indices].type = schema.TensorType.INT32
    looked_up = append(graph, Operator.GATHER, numbers(4), indices, shape=(1, 2), options="Gather")
    dense(graph, looked_up, 3)
    x = np.random.default_rng(0).uniform(0, 2, (30, 2)).astype(np.float32)
    built = imported(graph, objective="classification", examples=x)
    blender, model = blender_of(built, tmp_path, x, np.arange(30) % 3)
    assert 10 < len(blender) < 40
    blends, logits = blender.draw(model, 40)
    assert logits == pytest.approx(model.infer(blends), abs=1e-5)


@pytest.mark.long
def test_short_and_hurried_training_still_finds_a_usable_blend(tmp_path) -> None:
    built, x, y = with_roots(12), np.abs(numbers(30, 12)), np.arange(30) % 3
    for seed in range(5):
        assert len(blender_of(built, tmp_path, x, y, count=1, until=-math.inf, rng=np.random.default_rng(seed))[0])


def test_device_declines_instead_of_training_without_blends(tmp_path, monkeypatch) -> None:
    infer = Model.infer
    x, y = digits(0, 30)

    def only_real_examples(self, batch, **options):
        if not np.isin(batch, x).all():
            raise RuntimeError("gather index out of bounds")
        return infer(self, batch, **options)

    monkeypatch.setattr(Model, "infer", only_real_examples)
    config = DeviceConfig(identity=tmp_path, state=tmp_path, broker=DeviceEndpoint(host="none"))
    trainer = TfliteTrainer(config, data=TrainingData(config.data, arrays=(x, y)))
    with pytest.raises(UnfitPlanError, match="no finite answer to any of 512 blends") as raised:
        trainer.train(task_of(MODEL, tmp_path))
    assert raised.value.reason is DeclineReason.TRAINING_FAILED


def test_device_without_time_answers_one_batch_and_a_cancelled_one_none(tmp_path) -> None:
    assert len(blender_of(MODEL, tmp_path, *digits(0, 30), until=-math.inf)[0]) == MODEL.card.batch
    with pytest.raises(TrainingCancelledError):
        blender_of(MODEL, tmp_path, *digits(0, 30), cancelled=lambda: True)


@pytest.mark.long
@pytest.mark.parametrize(("is_live", "expected"), [(True, 16), (False, 11)])
def test_batch_normalization_learns_its_statistics_without_blends(tmp_path, is_live, expected) -> None:
    built = imported(DIGITS_INT8.read_bytes(), examples=digits(0, 16)[0])
    assert local_batch_size(task_of(built, tmp_path, training=Training(live_statistics=is_live))) == expected


@pytest.mark.long
@pytest.mark.parametrize(("units", "y"), [(1, np.ones(30)), (3, np.ones((30, 3)))])
def test_sigmoids_and_sample_weights_learn_with_blends(units, y) -> None:
    built = imported(perceptron(5, units, ending=Operator.LOGISTIC))
    assert built.card.blends is not None
    history = train(built, 2, [(numbers(30, 5), y, np.full(30, 2.0))] * 2).history
    assert history[1]["holdout_loss"] < history[0]["holdout_loss"]
