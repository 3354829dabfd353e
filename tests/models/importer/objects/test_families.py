"""Tiny object detectors of both families import, learn the named classes, and are written back."""

import io
import zipfile
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import changed, imported
from fleetfed_testing.object_detectors import FAMILIES, NAMES, model, original, squares, ssd, yolo

from fleetfed.models.export.graph import interpreter_of
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.model.scoring.detection_scores import count_boxes, f1_score
from fleetfed.shared.model.scoring.detections import agreement, detect, pairwise_iou
from fleetfed.shared.training.rehearsal import measure_agreement, read_rehearsal

PICTURES, Y = squares(64)
X = PICTURES / np.float32(255)


def trained(built, y=Y, epochs=25) -> bytes:
    with Model(built.data, built.card) as runtime:
        for _ in range(epochs):
            runtime.train_epoch(X, y, optimizer=Adam(lr=0.01), order=np.arange(len(X)))
        return changed(built, lambda _: runtime.get_weights())


def released(built, file):
    return OrdinaryModel(write_back(file, built.card).data, built.card)


def f1_of(built, file, label: int) -> float:
    """Return the written-back file's F1 for one class, on pictures that it was not trained on."""
    pictures, y = squares(40, seed=1)
    outputs = released(built, file).infer(pictures / np.float32(255))
    return f1_score(count_boxes(outputs, y, replace(built.card.objects, trained=(label,))))


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.long
def test_named_classes_learn_and_the_boxes_and_the_other_class_stay_the_same(family) -> None:
    built = imported(original(family), train_classes=["0", "2"], input_range=(0, 1))
    pictures, y = squares(30, seed=1)
    y[y[..., 0] == 1] = 0
    before, after = (released(built, each).infer(pictures / np.float32(255)) for each in (built.data, trained(built)))
    np.testing.assert_array_equal(after[..., [0, 1, 2, 3, 5]], before[..., [0, 1, 2, 3, 5]])
    after[..., 5] = 0
    assert built.card.objects
    assert agreement(before, y, built.card.objects) < 0.5 < 0.9 < agreement(after, y, built.card.objects)


@pytest.mark.parametrize("family", FAMILIES)
def test_loss_equals_its_definition_also_for_equal_boxes(family) -> None:
    built, y = model(family), Y.copy()
    y[:, 2] = y[:, 0]
    y[:, 2, 0] = 2 - y[:, 0, 0]
    expected = 0.0
    for candidates, target in zip(released(built, built.data).infer(X), y, strict=True):
        scores = candidates[:, [4, 6]]
        overlap = pairwise_iou(candidates[:, :4], target[:, 1:])
        fit = overlap * scores.max(axis=1, keepdims=True) ** 0.1
        claims = overlap * (fit > 0.8 * fit.max(axis=0))
        wanted = claims.max(axis=1, keepdims=True) * (target[claims.argmax(axis=1), :1] == [0, 2])
        expected -= 0.1 * np.sum(wanted * np.log(scores) + (1 - wanted) * np.log(1 - scores))
    with Model(built.data, built.card) as runtime:
        assert runtime.evaluate(X, y).loss_sum == pytest.approx(expected, rel=1e-3)


@pytest.mark.long_cases
@pytest.mark.parametrize("chunk", [1, 7])
def test_score_is_the_f1_of_all_pictures_whatever_the_batches(chunk) -> None:
    built = model()
    assert built.card.objects
    file = trained(built)
    y = np.concatenate([Y[:30], 0 * Y[30:]])
    expected = f1_score(count_boxes(released(built, file).infer(X), y, built.card.objects))
    with Model(file, built.card) as runtime:
        assert 0.3 < runtime.evaluate(X, y, chunk=chunk).score_sum / len(X) == pytest.approx(expected)


@pytest.mark.long
def test_hidden_layers_change_the_other_class_but_never_the_boxes() -> None:
    built = imported(yolo(), train_classes=["0", "2"], last_layers=9, input_range=(0, 1))
    before, after = (released(built, file).infer(X) for file in (built.data, trained(built, epochs=2)))
    np.testing.assert_array_equal(after[..., :4], before[..., :4])
    assert not np.allclose(after[..., 5], before[..., 5])


@pytest.mark.long
def test_head_learns_on_the_rounded_features_of_a_quantized_file() -> None:
    built = imported(ssd(feature_step=10), train_classes=["0", "2"], input_range=(0, 1))
    file = trained(built, epochs=3)
    with Model(file, built.card) as runtime:
        for x in (X, runtime.after_base(X)):
            np.testing.assert_allclose(runtime.infer(x), released(built, file).infer(X), atol=1e-4)


@pytest.mark.long
def test_detections_equal_those_of_the_post_processing_operator() -> None:
    built = model("ssd")
    assert built.card.objects
    file = trained(built, epochs=3)
    runtime = interpreter_of(write_back(file, built.card).data)
    runtime.allocate_tensors()
    for picture in X[Y[:, 1, 3] > 0][:5]:
        runtime.set_tensor(0, picture[None])
        runtime.invoke()
        *outputs, count = (runtime.get_tensor(each["index"])[0] for each in runtime.get_output_details())
        # The operator leaves the rows after its count uninitialized.
        corners, labels, scores = (each[: int(count)] for each in outputs)
        found = detect(released(built, file).infer(picture[None])[0], built.card.objects)
        assert found["score"] == pytest.approx(scores, abs=1e-5)
        top, left, bottom, right = corners[0]
        box = (left + right) / 2, (top + bottom) / 2, right - left, bottom - top
        assert [found["label"][0], *found["box"][0]] == pytest.approx([labels[0], *box], abs=1e-5)


@pytest.mark.long
def test_pictures_without_labels_end_false_alarms() -> None:
    built = replace(model(), data=trained(model()))
    before, after = (released(built, each).infer(X)[..., 4].max() for each in (built.data, trained(built, 0 * Y)))
    assert after < 0.4 < before


@pytest.mark.long
def test_yolo_with_boxes_in_pixels_gives_the_same_candidates() -> None:
    built, usual = imported(yolo(in_pixels=True), train_classes=["0"], input_range=(0, 1)), model("yolo")
    np.testing.assert_allclose(released(built, built.data).infer(X), released(usual, usual.data).infer(X), atol=1e-5)


@pytest.mark.long
def test_rehearsal_has_the_originals_detections_and_its_agreement_shows_forgetting() -> None:
    taught = write_back(trained(model()), model().card).data
    built = imported(taught, train_classes=["0", "2"], input_range=(0, 1), examples=PICTURES, rehearse=True)
    rows = read_rehearsal(built.data, built.card)[0].y
    assert set(rows[rows[..., 3] > 0, 0]) >= {0, 2}
    assert measure_agreement(built.data, built.card) == {"agreement": 1}
    assert measure_agreement(trained(built, 0 * Y), built.card)["agreement"] < 0.6


@pytest.mark.long
def test_label_map_may_begin_with_the_background(tmp_path) -> None:
    (tmp_path / "labels.txt").write_text("\n".join(["???", *NAMES]))
    objects = imported(ssd(), nearby_labels=tmp_path / "labels.txt", train_classes=["Green"]).card.objects
    assert objects
    assert (objects.names, objects.trained) == (NAMES, (1,))


def test_card_with_a_filter_that_the_original_lacks_is_not_written_back() -> None:
    card = model().card
    assert card.origin
    layers = tuple(replace(each, filters=(1, 99)) if each.filters else each for each in card.origin.layers)
    with pytest.raises(ConfigError, match="does not have the trained filters"):
        write_back(model().data, replace(card, origin=replace(card.origin, layers=layers)))


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("squash", "options", "message"),
    [
        ("LOGISTIC", {}, "--train-class"),
        ("LOGISTIC", {"train_classes": ["person"]}, "no classes 'person'.*--label-file"),
        ("LOGISTIC", {"train_classes": ["3"]}, "from 0 to 2"),
        ("LOGISTIC", {"add_classes": 1}, "classes and objective are fixed"),
        ("LOGISTIC", {"train_classes": ["0"], "last_layers": 2}, "only one layer each"),
        ("LOGISTIC", {"threshold": 25}, "above 0 and below 1"),
        ("LOGISTIC", {"examples": PICTURES}, "Add --rehearse"),
        ("SOFTMAX", {"train_classes": ["0"]}, "SSD, but without sigmoid"),
    ],
)
def test_file_or_options_that_do_not_fit_are_rejected(squash, options, message) -> None:
    with pytest.raises(ConfigError, match=message):
        imported(ssd(squash), **options)


@pytest.mark.long
def test_packed_class_may_be_renamed_but_not_moved() -> None:
    file = io.BytesIO(ssd("LOGISTIC"))
    with zipfile.ZipFile(file, "a") as packed:
        packed.writestr("labels.txt", "???\ncar\nhydrant\ndog")
    objects = imported(file.getvalue(), class_names=["car", "cone", "dog"], train_classes=["cone"]).card.objects
    assert objects
    assert objects.trained == (1,)
    with pytest.raises(ConfigError, match="class 1 is 'hydrant', not 'car'"):
        imported(file.getvalue(), class_names=["cone", "car", "dog"], train_classes=["cone"])
