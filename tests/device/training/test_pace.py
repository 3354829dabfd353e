"""A trained classifier takes many steps, at a rate that it measures."""

import itertools
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, digits, imported, perceptron, run_as_application
from fleetfed_testing.pacing import assert_offsets_soften_the_loss
from fleetfed_testing.small_graphs import numbers

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.dry_run.rounds import plain_plan
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.pace import Pace, measure_rate
from fleetfed.device.training.steps import Steps
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.weighting import assign_weight
from fleetfed.models.export.graph import Operator
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.optimizers import Adam
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.messages import Optimizer, Training
from tests.device.training.test_blends import task_of, train

pytestmark = pytest.mark.filterwarnings("ignore:the data lacks")

MODEL = imported(DIGITS_INT8.read_bytes())
PACED = Training(optimizer=Optimizer.ADAM, learning_rate=1e-4, min_steps=48, pace=1.0)
SHIFTED = digits(600, 620, 1)


def trained(directory, training=PACED, *, built=MODEL, data=SHIFTED, **fields):
    config = DeviceConfig(identity=directory, state=directory, broker=DeviceEndpoint(host="none"))
    trainer = TfliteTrainer(config, data=TrainingData(DataConfig(holdout=0.0), arrays=data))
    return trainer.train(task_of(built, directory, training=training, **fields))


@pytest.mark.parametrize(
    ("examples", "settings", "sizes"),
    [
        (20, {}, [8, 8, 4]),
        (20, {"epochs": 2, "max_steps": 4}, [8, 8, 4, 8]),
        (20, {"min_steps": 5}, [8] * 5),
        (3, {"min_steps": 4}, [8] * 4),
        (20, {"min_steps": 5, "max_steps": 2}, [8, 8]),
        (44, {"min_steps": 5}, [8] * 5 + [4]),
    ],
)
def test_steps_use_all_examples_equally_often(examples, settings, sizes):
    steps = Steps.plan(Training(**settings), examples, 8, np.random.default_rng(1))
    batches = list(steps.batches(np.random.default_rng(1)))
    assert list(map(len, batches)) == sizes
    assert np.ptp(np.bincount(np.concatenate(batches), minlength=examples)) <= 1


def test_repetitions_are_in_no_report(tmp_path):
    paced, once = trained(tmp_path), trained(tmp_path, replace(PACED, min_steps=0, pace=0.0))
    assert (paced.steps, paced.examples, paced.seen) == (48, once.examples, once.seen) == (48, 20, 20)
    assert paced.training_loss == pytest.approx(once.training_loss, rel=0.3)


def test_the_plans_pace_scales_the_rate_and_its_learning_rate_is_unused(tmp_path):
    short = replace(PACED, max_steps=1)
    full = trained(tmp_path, short).delta
    assert trained(tmp_path, replace(short, pace=0.25)).delta == pytest.approx(full / 4, abs=1e-7)
    assert trained(tmp_path, replace(short, learning_rate=1.0)).delta == pytest.approx(full, abs=1e-7)


def test_an_earlier_file_ignores_a_pace(tmp_path):
    earlier, once = replace(MODEL, card=replace(MODEL.card, follows_recipe=False)), replace(PACED, min_steps=0)
    asked, plain = (trained(tmp_path, replace(once, pace=pace), built=earlier).delta for pace in (1.0, 0.0))
    assert (asked == plain).all()


@pytest.mark.parametrize(("units", "ending"), [(4, Operator.SOFTMAX), (1, Operator.LOGISTIC)])
def test_offsets_soften_the_loss_and_a_device_without_them_gets_the_plain_one(units, ending):
    built = imported(perceptron(5, units, ending=ending))
    assert_offsets_soften_the_loss(Model(built.data, built.card))


@pytest.mark.parametrize("scale", [5, 150])
def test_a_step_at_the_measured_rate_moves_any_models_logits_alike(scale):
    built = imported(perceptron(20, 4), objective="classification")
    model, x, y = Model(built.data, built.card), scale * numbers(16, 20), np.arange(16, dtype=np.int32) % 4
    model.set_weights(model.get_weights() / np.float32(10 * scale))
    weights, before = model.get_weights(), model.infer(x)
    rate = measure_rate(model, Adam(), x, y, None)
    assert (model.get_weights() == weights).all()
    model.train_epoch(x, y, optimizer=Adam(lr=rate), order=np.arange(16))
    assert np.sqrt((model.infer(x) - before).var(axis=1).mean()) == pytest.approx(0.4, rel=0.3)


def test_a_device_with_few_classes_is_slower_and_rehearses_the_others_more():
    output = MODEL.card.output
    few, every = Pace(output, np.arange(20) % 2), Pace(output, np.arange(20) % 10)
    as_present, as_missing = few.blend_weights(20 * np.eye(10)[[0, 9]])
    assert few.coverage < every.coverage == Pace(output, np.arange(3)).coverage == 1
    assert every.blend_weights(np.zeros((1, 10))) < as_present < as_missing
    assert few.offsets[:2].min() > few.offsets[2:].max()


def test_a_class_without_weight_counts_as_missing(tmp_path):
    x, y = SHIFTED
    relabeled = np.where(y == y[0], y[0] + 1, y) % 10
    training = replace(
        PACED, class_weight={str(label): float(label not in (y[0], (y[0] + 1) % 10)) for label in range(10)}
    )
    same, other = (
        trained(tmp_path, replace(training, max_steps=1), data=(x, labels)).delta for labels in (y, relabeled)
    )
    assert np.abs(same).max() == pytest.approx(np.abs(other).max(), rel=0.3)
    assert np.abs(same).max() < np.abs(trained(tmp_path, replace(PACED, max_steps=1)).delta).max()


def test_kept_state_survives_the_measurement(tmp_path):
    keeping = replace(PACED, keep_state=True, max_steps=4)
    first = trained(tmp_path, keeping).delta
    assert trained(tmp_path, keeping, counted=(1,)).delta != pytest.approx(first, abs=1e-6)
    assert trained(tmp_path, keeping, counted=()).delta == pytest.approx(first, abs=1e-7)


def test_a_straggler_is_compensated_for_the_distance_that_it_has_left(tmp_path):
    checks = itertools.count(1)
    partial = trained(tmp_path, time_is_up=lambda _: next(checks) >= 24)
    assert (partial.steps, partial.planned) == (24, 48)
    length, plan = np.linalg.norm(partial.delta), plain_plan(MODEL.card)
    plan = plan.with_train(quantization=replace(plan.train.quantization, weight_cap=1000))
    weighted = assign_weight(partial, plan, PACED, MODEL.card)
    assert weighted.weight == 20
    assert 1.3 < np.linalg.norm(weighted.delta) / length < 1.45


@pytest.mark.long
def test_three_default_rounds_teach_shifted_digits_without_a_warning():
    devices = [
        digits(start, start + size, 1) for start, size in zip(range(600, 800, 40), range(16, 26, 2), strict=True)
    ]
    x, y = digits(1400, 1797, 1)
    run = train(MODEL, 3, devices)
    before, after = (
        np.mean(run_as_application(file, x).argmax(1) == y) for file in (DIGITS_INT8.read_bytes(), run.to_tflite())
    )
    assert after > before + 0.15
    assert not any(row["limits"] for row in run.history)
