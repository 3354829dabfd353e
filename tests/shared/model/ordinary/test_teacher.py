"""Every version of a model with blends still has the weights with which it was built."""

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported, loop_model, perceptron
from safetensors.numpy import load

from fleetfed.device.config import RunConfig
from fleetfed.models import zoo
from fleetfed.models.assembly import blends
from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.export.graph import Operator
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.attachments import Blends, Span
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.teacher import read_teacher
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights

ORIGINAL = DIGITS_INT8.read_bytes()


def trained(built):
    return changed(built, lambda weights: weights + 1)


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["int8", "last layer", "lstm"])
def test_import_reads_its_first_weights_from_the_original(name) -> None:
    file = loop_model("lstm") if name == "lstm" else ORIGINAL
    built = imported(file, objective="classification", last_layers=int(name == "last layer"))
    card = replace(built.card, blends=Blends())
    assert np.array_equal(read_teacher(trained(built), card), read_weights(built.data, card.table))


def test_teacher_of_a_restored_normalization_answers_as_the_original() -> None:
    x, _ = digits(0, 16)
    built = imported(ORIGINAL, examples=x)
    assert built.card.statistics
    with Model(built.data, built.card) as model:
        expected = model.infer(x)
        model.set_weights(read_teacher(trained(built), built.card))
        assert model.infer(x) == pytest.approx(expected, abs=1e-4)


def test_blends_add_no_weights_to_an_import() -> None:
    graph = perceptron(300, 300, 4, ending=Operator.SOFTMAX)
    with_blends, without = (imported(graph, batch_size=size) for size in (2, 1))
    assert (with_blends.card.blends, without.card.blends) == (Blends(), None)
    assert len(with_blends.data) < len(without.data) + 10_000


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, True),
        ({"objective": "multi_label"}, True),
        ({"objective": "regression"}, False),
        ({"classes": 2}, False),
        ({"add_classes": 1}, True),
        ({"examples": np.ones((16, 5)), "rehearse": True}, False),
    ],
)
def test_only_a_trained_classifier_without_rehearsal_examples_gets_blends(options, expected) -> None:
    built = imported(perceptron(5, 3), **{"objective": "classification"} | options)
    assert (built.card.blends is not None) is expected
    assert ModelCard.decode(inference_card(make_inference_file(built.data), built.card).encode()).blends is None


def test_other_tflite_files_carry_a_copy_of_half_the_size() -> None:
    bare = zoo.load("digits")
    built = blends.with_blends(bare)
    assert len(built.data) - len(bare.data) == 2 * bare.card.parameters + 4 * len(bare.card.tensors)
    teacher = read_teacher(trained(built), ModelCard.decode(built.card.encode()))
    assert teacher == pytest.approx(read_weights(bare.data, bare.card.table), rel=1e-3, abs=1e-9)


def test_safetensors_file_keeps_its_tensors_and_values_beyond_float16() -> None:
    tensors = {"variance": np.float32([3e9, 20, 1]), "tiny": np.float32([1e-12, -3e-13]), "zero": np.zeros(2, "f4")}
    file, card = build_from_tensors(tensors, name="module", metadata=("aliases", {"tied": "tiny"}))
    built = blends.with_blends(BuiltModel(data=file, card=card))
    assert {name: values.tolist() for name, values in load(built.data).items()} == {
        name: values.tolist() for name, values in tensors.items()
    }
    assert read_teacher(trained(built), built.card) == pytest.approx(read_weights(file, card.table), rel=2e-3, abs=0)


def test_model_gets_no_copy_if_default_devices_would_then_reject_it(monkeypatch) -> None:
    assert RunConfig().max_model_mib << 20 == blends.DEFAULT_MAX_FILE_BYTES
    bare = zoo.load("digits")
    monkeypatch.setattr(blends, "DEFAULT_MAX_FILE_BYTES", len(bare.data))
    built = blends.with_blends(bare)
    assert (built.data, built.card) == (bare.data, bare.card)
    assert "can forget" in built.notes[-1]


def test_card_is_rejected_if_its_teacher_is_missing_or_could_be_changed_by_a_patch() -> None:
    card = blends.with_blends(zoo.load("digits")).card
    for teacher in (None, Span(offset=card.tensors[0].end - 1, size=4), Span(offset=card.file_bytes - 3, size=4)):
        with pytest.raises(RemoteProtocolError, match="`blends`"):
            ModelCard.decode(replace(card, blends=Blends(teacher=teacher)).encode())


def test_copy_that_is_too_short_is_an_error() -> None:
    built = blends.with_blends(zoo.load("digits"))
    card = replace(built.card, blends=Blends(teacher=replace(built.card.blends.teacher, size=100)))
    with pytest.raises(ConfigError, match="first weights"):
        read_teacher(built.data, card)
