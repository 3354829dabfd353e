"""The coordinator lets a trained model pace itself, unless the user states how to train."""

from dataclasses import replace
from functools import cache

import pytest
from fleetfed_testing.deployed import DIGITS_INT8, digits, imported

import fleetfed
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.pace import choose_training, pace_after
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.sdk.run import Run
from fleetfed.shared.config import build
from fleetfed.shared.wire.messages import TrainingFor

MODEL = imported(DIGITS_INT8.read_bytes())


@cache
def normalized(**options):
    built = imported(DIGITS_INT8.read_bytes(), examples=digits(0, 64)[0], **options)
    assert built.card.statistics
    return built


def training_of(card=MODEL.card, **table):
    return choose_training(build(RoundConfig, table, where="rounds"), card, rounds=0, loss=None)


@pytest.mark.parametrize(
    ("stated", "min_steps", "is_measured"),
    [
        ({}, 48, True),
        ({"max_steps": 3, "keep_state": True, "class_weight": "balanced"}, 48, True),
        ({"epochs": 1}, 0, True),
        ({"learning_rate": 1e-4}, 0, False),
        ({"learning_rate": {"1": 1e-3, "5": 1e-4}}, 0, False),
        ({"optimizer": "adam"}, 0, False),
        ({"optimizer": "sgd", "momentum": 0.0}, 0, False),
    ],
)
def test_what_the_user_states_wins(stated, min_steps, is_measured):
    training = training_of(training=stated)
    assert (training.min_steps, bool(training.pace), training.epochs) == (min_steps, is_measured, 1)


@pytest.mark.parametrize(
    ("stated", "min_steps", "is_measured"),
    [({"samples": 5}, 48, True), ({"epochs": 2}, 0, True), ({"learning_rate": 0.01}, 0, False)],
)
def test_what_the_user_states_for_some_devices_wins_there(stated, min_steps, is_measured):
    training = TrainingFor(labels={"board": "pi"}, **stated).apply(training_of())
    assert (training.min_steps, bool(training.pace)) == (min_steps, is_measured)


def test_a_private_round_and_an_earlier_file_are_not_paced():
    for training in (
        training_of(privacy={"epsilon": 8.0}, rounds=5),
        training_of(replace(MODEL.card, follows_recipe=False)),
    ):
        assert (training.min_steps, training.pace, training.learning_rate) == (0, 0, 1e-4)


@pytest.mark.parametrize(("table", "is_live"), [({}, False), ({"statistics_rounds": 1}, True)])
def test_a_paced_model_keeps_its_statistics_unless_the_user_states_otherwise(table, is_live):
    training = training_of(normalized().card, **table)
    assert (training.live_statistics, bool(training.pace)) == (is_live, not is_live)


@pytest.mark.parametrize(
    ("changes", "is_live"),
    [({"follows_recipe": False}, False), ({"blends": None}, False), ({"arrived_trained": False}, True)],
    ids=["compiled optimizer", "no blends", "untrained"],
)
def test_only_an_untrained_model_learns_statistics_without_real_examples(changes, is_live):
    assert training_of(replace(normalized().card, **changes)).live_statistics == is_live


def test_a_model_that_rehearses_real_examples_learns_statistics():
    assert training_of(normalized(rehearse=True).card).live_statistics


def test_a_stated_rate_does_not_cost_a_trained_model_its_old_condition():
    model, (x, y) = normalized(), digits(1000, 1400)
    devices = [(0.3 * each + 0.7, labels) for each, labels in (digits(600, 660), digits(660, 720))]
    start, options = Run(model=model.data, card=model.card), {"seed": 1, "holdout": 0, "workers": 1, "progress": False}

    def old_accuracy(**settings):
        run = fleetfed.simulate(start, devices, 2, learning_rate=1e-4, **options, **settings)
        return (run.predict(x).argmax(1) == y).mean()

    assert old_accuracy() > 0.85
    assert old_accuracy(statistics_rounds=2) < 0.8


def test_the_pace_falls_with_the_loss_in_a_few_steps():
    paces = [pace_after(loss / 100) for loss in range(1000)]
    assert paces == sorted(paces)
    assert len(set(paces)) <= 5
    assert 0 < paces[0] < paces[-1] == pace_after(None) == pace_after(1e30) == 1


@pytest.mark.long
def test_all_devices_get_the_pace_of_the_fleets_last_loss_also_in_a_continued_run(monkeypatch):
    paces, train = [], TfliteTrainer.train
    monkeypatch.setattr(
        TfliteTrainer, "train", lambda self, task: paces.append(task.training.pace) or train(self, task)
    )
    devices = [digits(600, 620, 1), digits(0, 20), digits(20, 40)]
    run = Run(model=MODEL.data, card=MODEL.card)
    for _ in range(2):
        run = fleetfed.simulate(run, devices, 1, workers=1, progress=False, allow_low_score=True)
    assert paces == [1.0] * 3 + [pace_after(run.history[0]["training_loss"])] * 3
    assert paces[-1] < 1
