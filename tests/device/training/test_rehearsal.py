"""Rehearsal keeps the classes that a fleet does not see, and ships data only on request."""

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import (
    DIGITS_INT8,
    digit_pictures,
    imported,
    perceptron,
    run_as_application,
    without_blends,
)
from fleetfed_testing.small_graphs import numbers

import fleetfed
from fleetfed.models.export.graph import Operator
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.training.rehearsal import read_rehearsal

pytestmark = pytest.mark.filterwarnings("ignore:the data lacks")


def model(**options):
    return imported(DIGITS_INT8.read_bytes(), examples=digit_pictures(0, 64)[0], **options)


def train(built, rounds, data=None, **settings) -> Run:
    x, y = digit_pictures(600, 1400, shift=1)
    data = data or [(x[y == each], y[y == each]) for each in (3, 8)]
    start = Run(model=built.data, card=built.card)
    return fleetfed.simulate(start, data, rounds, workers=1, progress=False, allow_low_score=True, **settings)


@pytest.mark.parametrize("last_layers", [0, 1])
@pytest.mark.long
def test_fleet_with_two_classes_learns_them_and_keeps_the_others_only_if_it_rehearses(last_layers) -> None:
    (clean, y), (shifted, _) = digit_pictures(1400, 1797), digit_pictures(1400, 1797, shift=1)
    is_seen, kept = np.isin(y, (3, 8)), {}
    for rehearse in (False, True):
        built = without_blends(model(rehearse=rehearse, last_layers=last_layers))
        file = train(built, 8, learning_rate=5e-3).to_tflite()
        assert np.mean(run_as_application(file, shifted[is_seen] / 255).argmax(1) == y[is_seen]) > 0.6
        kept[rehearse] = np.mean(run_as_application(file, clean[~is_seen] / 255).argmax(1) == y[~is_seen])
    assert kept[True] > max(0.85, kept[False] + 0.1)


@pytest.mark.long
def test_rehearsed_examples_change_neither_weight_nor_counts_nor_scores() -> None:
    weights = []

    def combine(updates):
        weights.append({name: weight for name, (weight, _) in updates.items()})
        return np.mean([delta for _, delta in updates.values()], axis=0)

    still = {"learning_rate": 1e-9, "statistics_rounds": 0, "combine": combine}
    without, rehearsed = (train(model(rehearse=each), 1, **still).history[0] for each in (False, True))
    assert weights[0] == weights[1]
    for key in ("examples", "holdout_accuracy", "holdout_loss", "training_loss"):
        assert rehearsed[key] == pytest.approx(without[key], rel=1e-3), key
    assert (rehearsed["agreement"], without.get("agreement")) == (1, None)


@pytest.mark.long
def test_rehearsed_examples_do_not_count_toward_a_devices_minimum() -> None:
    with pytest.warns(UserWarning, match="too_few_examples"):
        train(model(rehearse=True), 1, [digit_pictures(0, 5)] * 2, minimum_examples=20, policy={"minimum_examples": 20})


@pytest.mark.long
def test_examples_are_only_in_a_trainable_file_that_was_built_to_rehearse() -> None:
    built, examples = model(rehearse=True), [each.tobytes() for each in digit_pictures(0, 64)[0]]
    export = make_inference_file(built.data)
    files = built.data, model().data, write_back(built.data, built.card).data, export
    assert [sum(each in file for each in examples) for file in files] == [64, 0, 0, 0]
    assert ModelCard.decode(inference_card(export, built.card).encode()).rehearsal is None
    training, held_out = ({each.tobytes() for each in part.x} for part in read_rehearsal(built.data, built.card))
    assert (len(training), len(held_out - training)) == (51, 13)


@pytest.mark.long
def test_import_names_the_size_and_the_readers_or_else_the_blends() -> None:
    rehearsing, blending = (" ".join(model(rehearse=each).notes) for each in (True, False))
    assert "64 of the examples (6.7 kB). Everyone who gets it can read them" in rehearsing
    assert (rehearsing.count("rehearse blends"), blending.count("rehearse blends")) == (0, 1)


@pytest.mark.parametrize(
    ("units", "ending", "options", "y"),
    [
        (1, Operator.LOGISTIC, {}, np.ones(30)),
        (3, Operator.LOGISTIC, {"add_classes": 1}, np.ones((30, 4))),
        (3, Operator.SOFTMAX, {"add_classes": 1}, np.full(30, 3)),
    ],
)
@pytest.mark.long
def test_sigmoids_added_classes_and_sample_weights_can_be_rehearsed(units, ending, options, y) -> None:
    built = imported(perceptron(5, units, ending=ending), examples=numbers(40, 5), rehearse=True, **options)
    history = train(built, 2, [(numbers(30, 5) + 3, y, np.full(30, 2.0))] * 2).history
    assert history[1]["holdout_loss"] < history[0]["holdout_loss"]
    assert history[1]["agreement"] > 0.7


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"examples": None}, "needs `examples`"),
        ({"examples": numbers(15, 5)}, "at least 16"),
        ({"classes": 2}, "replaces the head"),
        ({"objective": "regression"}, "needs a classifier"),
        ({"batch_size": 1}, "batch of at least 2"),
    ],
)
def test_impossible_rehearsal_is_rejected(options, message) -> None:
    with pytest.raises(ConfigError, match=message):
        imported(perceptron(5, 3, ending=Operator.SOFTMAX), **{"examples": numbers(20, 5), "rehearse": True} | options)


@pytest.mark.long
@pytest.mark.parametrize("change", [{"training": 52}, {"dtype": "object"}])
def test_card_whose_examples_do_not_match_their_bytes_is_rejected(change) -> None:
    card = model(rehearse=True).card
    with pytest.raises(RemoteProtocolError, match="`rehearsal`"):
        ModelCard.decode(replace(card, rehearsal=replace(card.rehearsal, **change)).encode())
