"""Covers the release of an imported model: applications get the original file with the version's weights."""

import hashlib
from unittest import mock

import numpy as np
import pytest
from fleetfed_testing import deployed
from fleetfed_testing.deployed import DIGITS_INT8, changed, digit_pictures, imported, perceptron, run_as_application
from fleetfed_testing.small_graphs import numbers

from fleetfed.device import CurrentModel
from fleetfed.device.config import PersonalConfig
from fleetfed.device.training import written_back
from fleetfed.models.export.graph import Operator, encode
from fleetfed.shared.errors import ConfigError, HeldBack
from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.scores import imported_losses
from tests.device.serving.test_release import ReleaseHarness

ORIGINAL = DIGITS_INT8.read_bytes()


@pytest.fixture(scope="module")
def built():
    return imported(ORIGINAL, examples=digit_pictures(0, 64)[0])


@pytest.fixture
def device(tmp_path, built) -> ReleaseHarness:
    x, y = digit_pictures(600, 1000)
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    assert harness.offer(1, built.data, built.card).version == 1
    return harness


def released(device: ReleaseHarness) -> bytes:
    return (device.released / "model.tflite").read_bytes()


@pytest.mark.long
def test_each_release_is_written_back_once_and_a_rollback_gives_the_original(device, built) -> None:
    assert released(device) == ORIGINAL
    second = changed(built, lambda weights: weights * np.float32(1.02))
    with mock.patch.object(written_back, "write_back", wraps=write_back) as spy:
        device.offer(2, second, built.card)
        restarted = ReleaseHarness(device.directory)
        current = restarted.releases.directory.current()
        restarted.offer(2, second, built.card)
    assert spy.call_count == 1
    assert ORIGINAL != released(device) == write_back(second, built.card).data
    assert current is not None
    assert (current.fleet_model.read_bytes(), current.fleet_sha256) == (second, hashlib.sha256(second).hexdigest())
    assert device.about["sha256"] == hashlib.sha256(released(device)).hexdigest()
    restarted.offer(1, built.data, built.card)
    assert released(device) == ORIGINAL


def test_version_that_is_bad_only_after_the_write_back_is_held_back(device, built) -> None:
    def raise_all_logits(weights):
        weights[-10:] += 500
        return weights

    saturated, (x, y) = changed(built, raise_all_logits), deployed.digits(600, 700)
    assert Model(saturated, built.card).evaluate(x, y).score_sum > 85
    assert device.offer(2, saturated, built.card).held_back == HeldBack.WORSE
    assert released(device) == ORIGINAL


@pytest.mark.long
def test_file_with_a_loop_is_released_in_its_own_form(tmp_path) -> None:
    original = deployed.loop_model("lstm")
    built = imported(original)
    device = ReleaseHarness(tmp_path)
    device.offer(1, built.data, built.card)
    assert released(device) == original
    second = changed(built, lambda weights: weights * np.float32(1.1))
    device.offer(2, second, built.card)
    x = numbers(4, 6, 2)
    assert len(released(device)) == len(original)
    assert run_as_application(released(device), x) == pytest.approx(Model(second, built.card).infer(x), abs=1e-5)


@pytest.mark.long
def test_failed_write_back_keeps_the_release_and_names_the_cause(device, built) -> None:
    state = device.offer(2, changed(built, lambda weights: -weights - 1), built.card)
    assert (state.version, state.held_back) == (1, HeldBack.NOT_WRITTEN_BACK)
    assert "negative variance" in state.detail
    assert released(device) == ORIGINAL


@pytest.mark.long
def test_model_with_a_new_head_is_released_as_the_trainable_file(tmp_path) -> None:
    built, device = imported(ORIGINAL, classes=3), ReleaseHarness(tmp_path)
    device.offer(1, built.data, built.card)
    assert released(device) == built.data
    assert any("get the trainable float32 file" in note for note in built.notes)


def test_current_model_gives_the_applications_scores_for_a_pictures_bytes(device) -> None:
    x, _ = digit_pictures(1000, 1020)
    assert CurrentModel(device.released).predict(x) == pytest.approx(run_as_application(ORIGINAL, x / 255), abs=0.05)


def test_current_model_rejects_bytes_if_the_device_scales_its_data_in_another_way(tmp_path, built) -> None:
    device = ReleaseHarness(tmp_path, options={"scales_data": True})
    device.offer(1, built.data, built.card)
    with pytest.raises(ConfigError, match="scaled like its training data"):
        CurrentModel(device.released).predict(digit_pictures(0, 1)[0])


def test_personal_layers_are_written_back_and_can_be_removed_again(tmp_path, built) -> None:
    x, y = digit_pictures(600, 1000, shift=1)
    np.savez(tmp_path / "data.npz", x=x, y=y)
    device = ReleaseHarness(tmp_path, options={"personal": PersonalConfig()})
    assert device.offer(1, built.data, built.card).personal.startswith("in use")
    assert len(released(device)) == len(ORIGINAL)
    assert np.mean(run_as_application(released(device), x / 255).argmax(1) == y) > 0.7
    ReleaseHarness(tmp_path).offer(1, built.data, built.card)
    assert released(device) == ORIGINAL


@pytest.mark.long_cases
@pytest.mark.parametrize("has_custom_operator", [False, True])
def test_file_that_trains_up_to_an_inner_tensor_is_released_whole(tmp_path, has_custom_operator) -> None:
    graph, x = perceptron(5, 4, 4, 4, 3), numbers(2, 5)
    inner = graph.body.operators[0].outputs[0]
    if has_custom_operator:
        deployed.with_custom_operator(graph, "Decode")
    built, device = imported(graph, outputs=[str(inner)]), ReleaseHarness(tmp_path)
    assert built.card.runs_written_back != has_custom_operator
    device.offer(1, built.data, built.card)
    assert released(device) == encode(graph.model)
    assert CurrentModel(device.released).predict(x) == pytest.approx(Model(built.data, built.card).infer(x), abs=1e-5)


@pytest.mark.long_cases
@pytest.mark.parametrize("ending", [Operator.SOFTMAX, Operator.LOGISTIC])
def test_file_with_several_outputs_is_scored_by_the_loss_of_its_training(ending) -> None:
    graph, x = perceptron(5, 3, ending=ending), numbers(6, 5)
    graph.body.outputs = [graph.body.outputs[0], deployed.dense(graph, 0, 2)]
    built = imported(graph)
    card = built.card
    y = join({each.name: np.ones((6, *(each.target_shape or ())), each.target_dtype) for each in card.outputs})
    losses = imported_losses(card, OrdinaryModel(encode(graph.model), card).infer(x), x, y)
    assert losses.sum() == pytest.approx(Model(built.data, card).evaluate(x, y).loss_sum, rel=1e-4)
