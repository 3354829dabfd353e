"""A model that arrived trained is scored before training, and beside the result afterward."""

import json
import re
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.deployed import DIGITS_INT8, dense, digits, imported, perceptron, run_as_application

import fleetfed
from fleetfed.cli import app
from fleetfed.sdk.checks.original import OriginalComparison, RunData, ScorePair, compare_with_original
from fleetfed.sdk.checks.output_scores import OutputScore
from fleetfed.sdk.client.dashboard import page
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.comparison.experiment import InitialModel
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.run import Run
from fleetfed.sdk.simulation.ending import compare_run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.wire.metric import Metric, Score

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

X, Y = digits(600, 900, shift=1)
DEVICES = [(X[:100], Y[:100]), (X[100:200], Y[100:200])]
VALIDATION = X[200:], Y[200:]


@pytest.fixture(scope="module")
def original() -> Run:
    built = imported(DIGITS_INT8.read_bytes())
    return Run(model=built.data, card=built.card)


@pytest.fixture(scope="module")
def without_file(original) -> Run:
    """A trained model that carries no ordinary file, like one from Keras."""
    return replace(original, card=replace(original.card, origin=None, blends=None))


def accuracy(file: bytes, x, y) -> float:
    return float(np.mean(run_as_application(file, x).argmax(axis=1) == y))


def compared(run: Run) -> OriginalComparison:
    comparison = compare_run(run)
    assert comparison is not None
    return comparison


def scores(run: Run) -> tuple[float, float]:
    pair = compared(run).to_json()["scores"][0]
    return pair["original"], pair["result"]


@pytest.mark.long
def test_simulation_ends_with_the_scores_of_both_files_that_applications_run(original, capsys) -> None:
    run = fleetfed.simulate(original, DEVICES, 2, epochs=4, validation=VALIDATION)
    before = accuracy(DIGITS_INT8.read_bytes(), *VALIDATION)
    after = accuracy(run.to_tflite(), *VALIDATION)
    verdict, title, line, _ = capsys.readouterr().out.splitlines()[-4:]
    assert after > before
    assert verdict == "The result scores better than the original."
    assert "the same 100 examples of the validation set" in title
    # XNNPACK rounds int8 differently from the helper's kernels, which can change an answer.
    shown = re.fullmatch(r"  accuracy: original (0\.\d{4}), result (0\.\d{4})", line).groups()
    assert list(map(float, shown)) == pytest.approx([before, after], abs=0.011)


@pytest.mark.long
def test_without_a_validation_set_both_are_scored_on_the_held_out_examples(original) -> None:
    run = fleetfed.simulate(original, DEVICES, 1, epochs=4, progress=False)
    parts = [dataset.load(DataConfig(), run.card, arrays=arrays) for arrays in DEVICES]
    held_out = [dataset.split(part, holdout=0.2, seed=DataConfig().seed)[1] for part in parts]
    x = np.concatenate([part.x for part in held_out])
    y = np.concatenate([part.y for part in held_out])
    assert scores(run) == pytest.approx((accuracy(DIGITS_INT8.read_bytes(), x, y), accuracy(run.to_tflite(), x, y)))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["original", "without_file"])
def test_continued_and_resumed_runs_keep_their_original(kind, request, tmp_path, capsys) -> None:
    start = request.getfixturevalue(kind)
    settings = {"epochs": 4, "validation": VALIDATION, "checkpoint": tmp_path / "checkpoint"}
    first = fleetfed.simulate(start, DEVICES, 1, **settings)
    before, after = scores(first)
    assert before != after
    assert scores(fleetfed.simulate(first.best, DEVICES, 1, validation=VALIDATION))[0] == before
    for _ in ("resumed", "already finished"):
        fleetfed.simulate(start, DEVICES, 2, **settings)
        assert f"original {before:.4f}" in capsys.readouterr().out.splitlines()[-2]


@pytest.mark.long
def test_saved_version_of_an_imported_model_is_not_taken_for_the_original(original, tmp_path) -> None:
    first = fleetfed.simulate(original, DEVICES, 1, epochs=4, validation=VALIDATION)
    second = fleetfed.simulate(first.save(tmp_path / "later.tflite"), DEVICES, 1, validation=VALIDATION)
    assert scores(second)[0] == scores(first)[0] != scores(first)[1]


@pytest.mark.long
def test_run_that_lost_its_original_says_so(without_file) -> None:
    later = replace(fleetfed.simulate(without_file, DEVICES, 1), first_model=b"")
    (line,) = compared(fleetfed.simulate(later, DEVICES, 1)).lines()
    assert "not compared with the original: this run continues a later version" in line


@pytest.mark.parametrize(("holdout", "is_private", "reason"), [(0.0, False, "no held-out"), (0.2, True, "privacy")])
def test_without_usable_examples_there_is_a_reason_and_no_score(original, holdout, is_private, reason) -> None:
    model = InitialModel(original.model, original.card)
    devices = {"d-01": DataSource(DataConfig(holdout=holdout), DEVICES[0])}
    data = RunData(devices=devices, validation=None, is_private=is_private)
    comparison = compare_with_original(model, model, "the last version", data)
    assert (comparison.scores, reason in comparison.problem) == ([], True)


def test_release_that_is_the_original_is_not_called_a_tie(original) -> None:
    model = InitialModel(original.model, original.card)
    data = RunData(devices={"d-01": DataSource(DataConfig(), DEVICES[0])}, validation=None, is_private=False)
    assert compare_with_original(model, model, "version 1", data).lines()[0].startswith("The result is still the orig")


@pytest.mark.long
def test_untrained_model_ends_with_its_last_round(capsys) -> None:
    fleetfed.simulate("digits", DEVICES, 1)
    assert capsys.readouterr().out.splitlines()[-1].startswith("round   1")


@pytest.mark.parametrize(
    ("results", "verdict"),
    [
        ((0.5, 2.0), "The result scores the same as the original."),
        ((0.5, 1.0), "The result scores better than the original."),
        ((0.4, 2.0), "The result scores worse than the original. Keep"),
        ((0.5, float("nan")), "The result scores worse than the original. Keep"),
        ((0.6, 3.0), "The result is better than the original in some scores, and worse in others."),
    ],
)
def test_ending_begins_with_its_verdict_and_doubts_the_units_only_after_a_gain(results, verdict) -> None:
    pairs = [
        ScorePair(metric, OutputScore("y", Score(metric, before)), OutputScore("y", Score(metric, after)))
        for metric, before, after in zip((Metric.ACCURACY, Metric.ERROR), (0.5, 2.0), results, strict=True)
    ]
    lines = OriginalComparison(scores=pairs).lines()
    assert lines[0].startswith(verdict)
    assert ("check the data's units" in lines[-1]) == ("better" in verdict)


@pytest.mark.long
def test_command_gives_the_scores_and_the_missing_classes_once(original, tmp_path, capsys) -> None:
    np.savez(tmp_path / "data.npz", x=X[Y < 8], y=Y[Y < 8])
    words = ["simulate", str(original.save(tmp_path / "m.tflite")), str(tmp_path / "data.npz"), "--devices=2"]
    with pytest.warns(UserWarning, match=r"the data lacks 2 of the model's classes \(8, 9\)"):
        assert app.run([*words, "--rounds=1"]) == 0
    printed = capsys.readouterr().out
    _, _, line, _, last = printed.split("\n\n")[1].splitlines()
    assert printed.count(" accuracy: original") == 1
    assert last == "Neither score covers the classes that the data lacks."
    assert "the data lacks 2" not in printed
    _, said = call(capsys, *words, "--rounds=1")
    assert f"original {said['original']['scores'][0]['original']:.4f}" in line


@pytest.mark.filterwarnings("error:the last version is worse")
def test_command_says_once_that_the_result_is_worse(original, tmp_path, capsys) -> None:
    np.savez(tmp_path / "data.npz", x=X, y=Y)
    words = ["simulate", str(original.save(tmp_path / "m.tflite")), str(tmp_path / "data.npz"), "--devices=2"]
    assert app.run([*words, "--rounds=1", "--set=learning_rate=3"]) == 0
    assert "\n\nThe result scores worse than the original. Keep the original" in capsys.readouterr().out


def test_each_output_is_scored_on_its_own_before_and_after_training(tmp_path, capsys) -> None:
    graph = perceptron(4, 8, 2)
    first_output = graph.body.outputs[0]
    graph.body.outputs = [first_output, dense(graph, 0, 3)]
    built = imported(graph, objective="regression")
    model = Run(model=built.data, card=replace(built.card, arrived_trained=True))
    x = np.random.default_rng(1).normal(size=(40, 4)).astype(np.float32)
    offsets = dict(zip((output.name for output in model.card.outputs), (0.5, 30.0), strict=True))
    y = {name: model.predict(x)[name] + offset for name, offset in offsets.items()}
    np.savez(tmp_path / "data.npz", x=x, **{f"y_{name}": values for name, values in y.items()})

    code, said = call(capsys, "model", "check", model.save(tmp_path / "m.tflite"), "--data", tmp_path / "data.npz")
    assert code == 0
    assert {score["output"]: score["value"] for score in said["scores"]} == pytest.approx(offsets, rel=1e-3)
    assert sum("Before training, the error of output" in line for line in said["preview"]) == 2

    pairs = compared(fleetfed.simulate(model, [(x, y)] * 2, 1)).to_json()["scores"]
    assert {pair["output"]: pair["original"] for pair in pairs} == pytest.approx(offsets, rel=1e-3)


@pytest.mark.long
def test_autoencoder_is_scored_against_its_input_and_a_high_error_only_informs(tmp_path, capsys) -> None:
    built = imported(perceptron(6, 3, 6))
    model = Run(model=built.data, card=replace(built.card, arrived_trained=True))
    x = np.random.default_rng(1).normal(50, 10, (30, 6)).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x)
    code, said = call(capsys, "model", "check", model.save(tmp_path / "m.tflite"), "--data", tmp_path / "data.npz")
    error = pytest.approx(np.abs(run_as_application(model.to_tflite(), x) - x).mean(), rel=1e-4)
    assert (code, said["scores"][0]["value"]) == (0, error)
    assert scores(fleetfed.simulate(model, [x, x], 1, validation=x))[0] == error


def test_result_on_the_saved_page_cannot_add_markup() -> None:
    copy = page.saved_copy(View(fleet="demo", operator="watcher"), now=0, result=["class <b>"])
    assert "<p>class &lt;b&gt;</p></section>\n</main>" in copy


@pytest.mark.slow
def test_quickstart_and_its_report_end_with_the_original_also_after_resuming(tmp_path, capfd, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    for name, (x, y) in zip(("attic", "bath"), DEVICES, strict=True):
        np.savez(tmp_path / "data" / name, x=x[y < 9], y=y[y < 9])
    originals = []
    versions = []
    for words in ([str(DIGITS_INT8), "data", "--no-pooling", "--epochs=4"], []):
        assert app.run(["quickstart", *words, "--rounds=2"]) == 0
        verdict, title, line, _, last = capfd.readouterr().out.split("\n\n")[-2].splitlines()[:5]
        report = json.loads((tmp_path / "fleet/report.json").read_text())
        pair = report["original"]["scores"][0]
        assert re.search(rf"version {report['release']['version']}, which is released.*held-out examples of 2", title)
        assert f"original {pair['original']:.4f}, result {pair['result']:.4f}" in line
        assert verdict.startswith("The result ")
        assert last == "Neither score covers the classes that the data lacks."
        assert "lacks 1 of the model's classes" in report["original"]["warnings"][0]
        assert line.strip() in (tmp_path / "fleet/report.html").read_text()
        originals.append(pair["original"])
        versions.append(report["release"]["version"])
    assert originals[0] == originals[1]
    assert versions[0] < versions[1]


@pytest.mark.long
def test_balanced_accuracy_is_the_mean_recall_of_the_classes(original) -> None:
    x, y = VALIDATION
    is_right = run_as_application(DIGITS_INT8.read_bytes(), x).argmax(axis=1) == y
    expected = np.mean([is_right[y == digit].mean() for digit in np.unique(y)])
    _, pair = compared(fleetfed.simulate(original, DEVICES, 1, validation=VALIDATION)).to_json()["scores"]
    assert (pair["metric"], pair["original"]) == ("balanced_accuracy", pytest.approx(expected))


@pytest.mark.long
def test_ending_warns_if_the_original_is_wrong_on_nearly_all_examples(original) -> None:
    x, y = VALIDATION
    is_wrong = run_as_application(DIGITS_INT8.read_bytes(), x).argmax(axis=1) != y
    run = fleetfed.simulate(original, DEVICES, 1, validation=(x[is_wrong], y[is_wrong]))
    assert "only its mistakes were labeled" in compared(run).lines()[-1]


@pytest.mark.long
def test_simulation_leaves_out_a_device_with_a_single_example_and_names_it(original) -> None:
    x, y = VALIDATION
    with pytest.warns(UserWarning, match="such as tiny, cannot take part"):
        run = fleetfed.simulate(original, {"a": (x, y), "b": (x, y), "tiny": (x[:1], y[:1])}, 1)
    assert run.history[0]["contributors"] == 2


def test_quickstart_names_a_device_with_a_single_example_before_it_starts(
    tmp_path, capsys, monkeypatch, original
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    x, y = VALIDATION
    for name, count in (("attic", 20), ("bath", 1), ("cellar", 20)):
        np.savez(tmp_path / "data" / name, x=x[:count], y=y[:count])
    code, said = call(capsys, "quickstart", original.save(tmp_path / "m.tflite"), "data")
    assert (code, "bath.npz gives a device a single example" in said["detail"]) == (2, True)
