import io
import zipfile

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported, perceptron, run_as_application
from fleetfed_testing.picture_models import classifier, metadata_with, packed
from fleetfed_testing.small_graphs import Writer, append, numbers

import fleetfed
from fleetfed.models.export.graph import Operator, encode, interpreter_of
from fleetfed.models.loader import load_model
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.training.rehearsal import stored_examples

ORIGINAL = DIGITS_INT8.read_bytes()


def released(file, **options) -> bytes:
    built = imported(file, **options)
    return write_back(built.data, built.card).data


def output_of(file: bytes) -> tuple[type, list[int]]:
    (output,) = interpreter_of(file).get_output_details()
    return output["dtype"], output["shape"].tolist()


def test_int8_file_gets_more_scores_and_keeps_its_answers() -> None:
    grown, (x, _) = released(ORIGINAL, add_classes=2), digits(600, 700)
    assert output_of(grown) == (np.int8, [1, 12])
    assert np.array_equal(run_as_application(grown, x).argmax(1), run_as_application(ORIGINAL, x).argmax(1))


def test_float16_convolution_before_a_reshape_gets_the_mean_logit() -> None:
    write = Writer(1, 1, 1, 6)
    packed_kernel = write.retype(write.graph.add_constant(numbers(3, 1, 1, 6)), "FLOAT16")
    write.graph.model.buffers[-1].data = numbers(18).astype(np.float16).view(np.uint8)
    kernel = write("DEQUANTIZE", packed_kernel, shape=(3, 1, 1, 6))
    scores = write("CONV_2D", 0, kernel, numbers(3), shape=(1, 1, 1, 3), options="Conv2D", strideW=1, strideH=1)
    write("RESHAPE", scores, np.array([1, 3], np.int32), shape=(1, 3), options="Reshape", newShape=[1, 3])
    file, x = encode(write.graph.model), numbers(5, 1, 1, 6)
    old = run_as_application(file, x)
    assert run_as_application(released(file, add_classes=1), x) == pytest.approx(np.c_[old, old.mean(1)], abs=0.01)


def test_operator_that_needs_the_old_number_of_classes_is_named() -> None:
    graph = perceptron(6, 3)
    scores = graph.body.outputs[0]
    append(graph, Operator.MUL, scores, numbers(3), shape=(1, 3), options="Mul")
    with pytest.raises(ConfigError, match=r"MUL.* depends on the number of classes"):
        imported(graph, outputs=[str(scores)], add_classes=1)


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("labels.txt", "a\nb\nc\n", "a\nb\nc\npin\n"),
        ("labels.txt", "1: a\r\n2: b\r\n3: c", "1: a\r\n2: b\r\n3: c\r\n4: pin"),
        ("temp_meta.txt", "{'names': {0: 'a', 1: 'b', 2: 'c'}}", "{'names': {0: 'a', 1: 'b', 2: 'c', 3: 'pin'}}"),
        ("meta.txt", "one\ntwo\nthree", "one\ntwo\nthree"),
        ("LICENSE", "one\ntwo\nthree", "one\ntwo\nthree"),
    ],
)
def test_packed_labels_grow_in_their_own_form_and_other_files_stay(name, before, after) -> None:
    grown = released(packed(classifier(), {name: before}), add_classes=1, class_names=[*"abc", "pin"])
    with zipfile.ZipFile(io.BytesIO(grown)) as archive:
        assert archive.read(name).decode() == after


def test_grown_file_keeps_its_metadata_and_numbers_a_class_without_a_name() -> None:
    file = packed(classifier(metadata=metadata_with([127.5], [127.5], "en.txt")), {"en.txt": "a\nb\nc"})
    card = imported(released(file, add_classes=1)).card
    assert (card.class_names, card.inputs[0].range) == ((*"abc", "3"), (-1, 1))


@pytest.mark.long
def test_class_that_one_device_has_arrives_in_the_int8_file_of_a_running_fleet(tmp_path) -> None:
    built = imported(ORIGINAL)
    start = fleetfed.build(Run(model=built.data, card=built.card).save(tmp_path / "current.tflite"), add_classes=1)
    (x, y), (test, labels) = digits(600, 900), digits(1400, 1600)
    devices = [(x[:150], y[:150]), (np.r_[x[150:], 1 - x[:60]], np.r_[y[150:], [10] * 60])]
    file = fleetfed.simulate(start, devices, 10, workers=1, progress=False).to_tflite()
    assert output_of(file) == (np.int8, [1, 11])
    assert np.mean(run_as_application(file, 1 - test).argmax(1) == 10) > 0.8
    assert np.mean(run_as_application(file, test).argmax(1) == labels) > 0.85


@pytest.mark.long_cases
@pytest.mark.parametrize(("names", "is_ignored"), [("ab", True), ("abc", False), ("abcd", False)])
def test_nearby_label_file_that_fits_neither_class_count_is_reported(tmp_path, names: str, is_ignored: bool) -> None:
    (tmp_path / "labels.txt").write_text("\n".join(names))
    built = imported(classifier(), add_classes=1, nearby_labels=tmp_path / "labels.txt")
    assert any("labels.txt is ignored" in note for note in built.notes) == is_ignored
    assert bool(built.card.class_names) != is_ignored


def test_only_the_new_filters_learn_and_the_old_ones_stay_as_they_are() -> None:
    built = imported(perceptron(6, 5, 3), add_classes=2)
    assert [slot.shape for slot in built.card.tensors] == [(2, 5), (2,)]
    assert (built.card.arrived_trained, is_untrained(built.data, built.card)) == (True, False)
    x = numbers(8, 6)
    before, after = (
        run_as_application(write_back(changed(built, lambda weights, step=step: weights + step), built.card).data, x)
        for step in (0, 1)
    )
    assert np.array_equal(before[:, :3], after[:, :3])
    assert (after[:, 3:] > before[:, 3:]).all()


@pytest.mark.long
@pytest.mark.parametrize("gives_other_examples", [False, True])
def test_added_classes_keep_the_rehearsal_examples_and_ship_no_others(tmp_path, gives_other_examples) -> None:
    built = imported(ORIGINAL, examples=digits(0, 20)[0], rehearse=True)
    options = {"examples": digits(20, 40)[0]} if gives_other_examples else {}
    grown = load_model(built.save(tmp_path), add_classes=1, **options)
    old, new = ({each.tobytes() for each in stored_examples(model.data, model.card)} for model in (built, grown))
    assert (grown.card.classes, new) == (11, old)
