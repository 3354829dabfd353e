"""Covers the import of YOLOv5 files, what learns in them, and their added classes."""

import ast
import io
import zipfile

import numpy as np
import pytest
from fleetfed_testing.deployed import imported
from fleetfed_testing.object_detectors import NAMES, yolov5
from fleetfed_testing.small_graphs import compute

from fleetfed.models import tflite_source
from fleetfed.models.export.graph import Graph, encode, parse
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model
from tests.models.importer.objects.test_families import X, Y, f1_of, trained

STYLES = "export", "by anchor", "pytorch"


def rows(file: bytes):
    """Return a file's own output for some pictures."""
    return np.concatenate([compute(Graph(parse(file), 0), picture[None]) for picture in X[:8]])


@pytest.mark.parametrize("style", STYLES)
def test_score_of_a_candidate_is_its_objectness_times_its_class(style) -> None:
    file = yolov5(style, sees=[0, 1])
    built = imported(file, train_classes=["0"], input_range=(0, 1))
    expected = rows(file)
    with Model(built.data, built.card) as runtime:
        candidates = runtime.infer(X[:8])
    np.testing.assert_allclose(candidates[..., 4:], expected[..., 4:5] * expected[..., 5:], atol=1e-5)
    np.testing.assert_allclose(candidates[..., :4] * (32 if style == "pytorch" else 1), expected[..., :4], atol=1e-4)


@pytest.mark.long
def test_named_class_learns_and_all_other_values_stay_the_same() -> None:
    built = imported(yolov5(sees=[1]), train_classes=["0"], input_range=(0, 1))
    file = trained(built, Y * (Y[..., :1] == 0))
    before, after = rows(yolov5(sees=[1])), rows(write_back(file, built.card).data)
    np.testing.assert_array_equal(np.delete(after, 5, axis=2), np.delete(before, 5, axis=2))
    assert f1_of(built, built.data, 0) < 0.1 < 0.9 < f1_of(built, file, 0)


@pytest.mark.long
@pytest.mark.parametrize(("classes", "options"), [(1, {}), (3, {"train_classes": ["0"], "last_layers": 2})])
def test_low_objectness_learns_if_no_other_class_has_it_or_with_two_layers(classes, options) -> None:
    original = yolov5(classes=classes, objectness=-2)
    built = imported(original, input_range=(0, 1), **options)
    file = trained(built, Y * (Y[..., :1] == 0))
    np.testing.assert_array_equal(rows(write_back(file, built.card).data)[..., :4], rows(original)[..., :4])
    assert f1_of(built, built.data, 0) < 0.1 < 0.9 < f1_of(built, file, 0)


@pytest.mark.long
@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("classes", [1, 2])
def test_added_classes_follow_the_old_values_and_are_never_the_likeliest(style, classes) -> None:
    original = yolov5(style, classes=classes, sees=[0])
    built = imported(original, add_classes=2, input_range=(0, 1))
    grown = rows(write_back(built.data, built.card).data)
    np.testing.assert_allclose(grown[..., :-2], rows(original), atol=1e-5)
    assert grown[..., 5:].argmax(axis=2).max() < classes
    assert built.card.objects.trained == (classes, classes + 1)


@pytest.mark.long
def test_added_class_learns_and_the_unlabeled_old_ones_are_still_found() -> None:
    built = imported(yolov5(classes=2, sees=[0, 1]), add_classes=1, input_range=(0, 1))
    file = trained(built, Y * (Y[..., :1] == 2))
    assert f1_of(built, built.data, 2) == 0
    assert min(f1_of(built, file, label) for label in range(3)) > 0.9


@pytest.mark.long
def test_names_come_from_the_exporters_metadata_which_gains_the_added_name() -> None:
    file = io.BytesIO(yolov5(classes=2))
    with zipfile.ZipFile(file, "a") as packed:
        packed.writestr("meta.txt", str({"stride": 32, "names": dict(enumerate(NAMES[:2]))}))
    assert imported(file.getvalue(), train_classes=["green"]).card.objects.trained == (1,)
    built = imported(file.getvalue(), add_classes=1, class_names=NAMES)
    with zipfile.ZipFile(io.BytesIO(write_back(built.data, built.card).data)) as packed:
        assert ast.literal_eval(packed.read("meta.txt").decode())["names"] == dict(enumerate(NAMES))


@pytest.mark.long
def test_fleets_model_keeps_its_settings_when_it_gains_a_class(tmp_path) -> None:
    options = {"class_names": NAMES, "train_classes": ["green"], "threshold": 0.4, "input_range": (0, 1)}
    earlier = imported(yolov5(), **options)
    card = tflite_source.build(earlier.save(tmp_path), add_classes=1).card
    assert (card.objects.names, card.objects.trained, card.objects.threshold) == ((*NAMES, "3"), (1, 3), 0.4)
    assert card.inputs == earlier.card.inputs


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, r"\(YOLOv5\).*--train-class"),
        ({"train_classes": ["cone"]}, "no classes 'cone'.*--add-classes"),
        ({"classes": 4}, "head and objective are fixed.*pass --add-classes"),
        ({"train_classes": ["0"], "last_layers": 3}, "affect its boxes"),
    ],
)
def test_options_that_do_not_fit_are_rejected(options, message) -> None:
    with pytest.raises(ConfigError, match=message):
        imported(yolov5(), **options)


def test_output_whose_classes_are_logits_is_rejected() -> None:
    graph = Graph(parse(yolov5()), 0)
    second_slice = [each for each in graph.body.operators if len(each.inputs) == 4][1]
    sigmoid = next(each for each in graph.body.operators if each.inputs[0] == second_slice.outputs[0])
    for operator in graph.body.operators:
        operator.inputs = [sigmoid.inputs[0] if each == sigmoid.outputs[0] else each for each in operator.inputs]
    with pytest.raises(ConfigError, match="not the sigmoids"):
        imported(encode(graph.model), train_classes=["0"])
