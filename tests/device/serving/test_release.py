"""What applications on a device get, and when; the model's file and its runtime are real."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import queue
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from fleetfed_testing.device_site import MODEL, Site, next_version
from fleetfed_testing.small_models import with_output
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.device.config import DeviceConfig, DeviceEndpoint, ReleaseConfig
from fleetfed.device.reporting.status import StatusFile
from fleetfed.device.serving.release import Releases, ReleaseState, is_far_worse
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.tflite import MAX_MEASURED_EXAMPLES, TfliteTrainer, measured_sample
from fleetfed.device.training.trainer import InterruptedCheckError
from fleetfed.device.worker import TrainingWorker
from fleetfed.models import zoo
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import HeldBack
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire.messages import BlobRef, Release
from fleetfed.shared.wire.metric import Metric

DIGITS = zoo.load("digits", seed=1)
CARD = DIGITS.card


def with_weights(weights: Any) -> bytes:
    """The same file with other weights."""
    data, at = bytearray(DIGITS.data), 0
    for slot in CARD.tensors:
        part = np.asarray(weights[at : at + slot.size], dtype="<f4").tobytes()
        data[slot.offset : slot.offset + len(part)] = part
        at += slot.size
    return bytes(data)


@pytest.fixture(scope="module")
def trained() -> tuple[Any, Any, Any]:
    """Weights that know the examples, and these examples."""
    rng = np.random.default_rng(5)
    y = rng.integers(0, 8, 200)
    x = rng.normal(0, 0.1, (200, *CARD.input_shape)).astype(np.float32)
    x[np.arange(200), y, :, 0] += 1
    with Model(DIGITS.data, CARD) as model:
        for _ in range(15):
            model.train_epoch(x, y, optimizer=Adam(lr=0.01), order=rng.permutation(200))
        assert model.evaluate(x, y)[1] > 190
        return model.get_weights(), x, y


class ReleaseHarness:
    """A device's releases without the rest of the device."""

    def __init__(
        self, directory: Path, *, trainer: Any = None, probes: Any = None, options: Any = None, **settings: Any
    ) -> None:
        self.directory = directory
        self.released = directory / "release"
        self.states: queue.Queue[ReleaseState] = queue.Queue()
        config = DeviceConfig(
            identity=directory,
            state=directory,
            broker=DeviceEndpoint(host="localhost"),
            data=DataConfig(path=directory / "data.npz"),
        )
        self.releases = Releases(
            ReleaseConfig(**settings),
            self.released,
            trainer or TfliteTrainer(config),
            self.states.put,
            probes=probes,
            **options or {},
        )

    def install(self, version: int, data: bytes, card: ModelCard = CARD, **decided: Any) -> Callable[..., bool]:
        """Store a version, and return the work that checks and releases it."""
        path = self.directory / f"{version}.tflite"
        path.write_bytes(data)
        model = HeldModel(version=version, sha256=hashlib.sha256(data).digest(), card=bytes(16))
        ref = BlobRef(digest=bytes(32), size=1, raw_size=1, chunk=1, parts=bytes(16))
        release = Release(version=version, sha256=model.sha256, card=ref, file=ref, decided=1, **decided)
        return partial(self.releases.release, model, card, path, decision=release)

    def offer(self, version: int, data: bytes, card: ModelCard = CARD, **decided: Any) -> ReleaseState:
        """Install a version, check it, and return the result."""
        check = self.install(version, data, card, **decided)
        assert check(lambda: False)
        return self.states.get_nowait()

    @property
    def about(self) -> dict[str, Any]:
        about: dict[str, Any] = json.loads((self.released / "model.json").read_text())
        return about


@pytest.mark.long
def test_latest_version_is_released_with_metadata_and_metric(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    good = with_weights(weights)
    assert harness.offer(7, good) == ReleaseState(7)
    assert (harness.released / "model.tflite").read_bytes() == good
    about = harness.about
    assert (about["name"], about["version"], about["classes"]) == ("digits", 7, 10)
    assert about["inputs"][0]["shape"] == [8, 8, 1]
    assert about["sha256"] == hashlib.sha256(good).hexdigest()
    assert about["metric"]["name"] == "balanced_accuracy"
    assert about["metric"]["value"] > 0.9
    assert about["metric"]["examples"] == 44


def test_named_weights_without_a_graph_are_released_if_they_are_finite(tmp_path: Path) -> None:
    harness = ReleaseHarness(tmp_path, trainer=object())
    card = dataclasses.replace(CARD, signatures=())
    assert harness.offer(1, DIGITS.data, card) == ReleaseState(1)
    assert (harness.released / "model.safetensors").read_bytes() == DIGITS.data
    assert harness.offer(2, with_weights(np.full(CARD.parameters, np.inf)), card).held_back == HeldBack.NOT_FINITE


@pytest.mark.long
def test_inference_only_model_is_evaluated_and_released(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    small = make_inference_file(with_weights(weights))
    assert harness.offer(7, small, inference_card(small, CARD)) == ReleaseState(7)
    assert harness.about["metric"]["value"] > 0.9


@pytest.mark.long
def test_a_much_worse_version_is_held_back_until_a_good_one_comes(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    harness.offer(7, with_weights(weights))
    state = harness.offer(8, DIGITS.data)
    assert (state.version, state.held_back) == (7, HeldBack.WORSE)
    assert "of this device's examples, but version 7 scores" in state.detail
    assert harness.about["version"] == 7
    assert harness.offer(9, with_weights(weights * np.float32(1.01))) == ReleaseState(9)
    assert harness.about["version"] == 9


@pytest.mark.long
def test_only_a_version_from_the_same_coordinator_key_holds_a_release_back(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)

    def offer(version: int, data: bytes, signer: bytes) -> ReleaseState:
        harness.install(version, data)(lambda: False, signer=signer)
        return harness.states.get_nowait()

    offer(7, with_weights(weights), b"thief")
    assert offer(8, DIGITS.data, b"successor") == ReleaseState(8)
    # A successor that confirms the version in use makes it the basis for comparisons again.
    offer(9, with_weights(weights), b"successor")
    offer(9, with_weights(weights), b"next successor")
    assert offer(10, DIGITS.data, b"next successor").held_back == HeldBack.WORSE


def test_new_version_is_released_when_local_data_becomes_harder(tmp_path: Path, trained: Any) -> None:
    """What the version in use once reached says nothing about other examples."""
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    harness.offer(7, with_weights(weights))
    np.savez(tmp_path / "data.npz", x=x, y=(y + 1) % 8)
    assert harness.offer(8, with_weights(weights * np.float32(1.01))) == ReleaseState(8)
    assert harness.about["metric"]["value"] < 0.2


def test_without_examples_a_version_must_load_and_be_finite(tmp_path: Path, trained: Any) -> None:
    weights, _, _ = trained
    harness = ReleaseHarness(tmp_path)
    assert harness.offer(1, DIGITS.data) == ReleaseState(1)
    assert harness.about["metric"] is None
    astray = weights.copy()
    astray[17] = np.nan
    assert harness.offer(2, with_weights(astray)).held_back == HeldBack.NOT_FINITE
    # Finite weights, and a product that is not.
    assert harness.offer(3, with_weights(weights * np.float32(1e30))).held_back == HeldBack.NOT_FINITE
    garbage = DIGITS.data[:100] + bytes(len(DIGITS.data) - 100)
    assert harness.offer(4, garbage).held_back == HeldBack.UNUSABLE
    assert (harness.released / "model.tflite").read_bytes() == DIGITS.data


def test_release_check_uses_the_measure_method_of_a_custom_trainer(tmp_path: Path) -> None:
    class Own:
        scores = np.ones(50)

        def measure(self, card: ModelCard, model: Path, interrupted: Callable[[], bool]) -> Any:
            if model.name == "3.tflite":
                raise KeyError("layer")
            return self.scores if model.name != "2.tflite" else self.scores * 0

    harness = ReleaseHarness(tmp_path, trainer=Own())
    assert harness.offer(1, DIGITS.data) == ReleaseState(1)
    assert harness.about["metric"] == {"name": "balanced_accuracy", "value": 1.0, "examples": 50}
    assert harness.offer(2, with_weights(np.zeros(CARD.parameters))).held_back == HeldBack.WORSE
    state = harness.offer(3, with_weights(np.ones(CARD.parameters)))
    assert (state.held_back, state.version) == (HeldBack.UNUSABLE, 1)
    assert "KeyError: 'layer'" in state.detail


def test_model_with_different_classes_is_released_without_comparison(tmp_path: Path) -> None:
    class Own:
        def measure(self, card: ModelCard, model: Path, interrupted: Callable[[], bool]) -> Any:
            return np.full(50, float(model.name == "1.tflite"))

    harness = ReleaseHarness(tmp_path, trainer=Own())
    harness.offer(1, DIGITS.data)
    names = tuple("abcdefghij")
    other = with_output(CARD, class_names=names)
    assert harness.offer(2, with_weights(np.zeros(CARD.parameters)), other) == ReleaseState(2)


def test_release_check_interrupted_by_training_is_repeated_afterward(tmp_path: Path) -> None:
    story: list[str] = []

    class Slow:
        def measure(self, card: ModelCard, model: Path, interrupted: Callable[[], bool]) -> Any:
            story.append("check")
            if len(story) == 1:
                worker.start(lambda *_: story.append("training"))
            if interrupted():
                raise InterruptedCheckError
            return np.ones(1)

    harness = ReleaseHarness(tmp_path, trainer=Slow())
    worker = TrainingWorker(None, lambda _: None)  # type: ignore[arg-type]
    worker.when_idle(harness.install(1, DIGITS.data))
    assert harness.states.get(timeout=PATIENCE) == ReleaseState(1)
    assert story == ["check", "training", "check"]


def test_on_model_hook_runs_once_per_release(tmp_path: Path) -> None:
    said = tmp_path / "said"
    program = tmp_path / "tell"
    program.write_text(f'#!/bin/sh\necho "$1" "$FLEETFED_MODEL_VERSION" "$FLEETFED_MODEL" >> {said}\n')
    program.chmod(0o755)
    command = f"{program} '$HOME is; not expanded'"

    def lines() -> list[str]:
        return said.read_text().splitlines() if said.exists() else []

    harness = ReleaseHarness(tmp_path, on_model=command)
    harness.offer(3, DIGITS.data)
    wait_until(lambda: len(lines()) == 1)
    wait_until((harness.released / "current" / "told").exists)
    # The device starts again, with the same model.
    again = ReleaseHarness(tmp_path, on_model=command)
    assert again.offer(3, DIGITS.data) == ReleaseState(3)
    again.offer(4, with_weights(np.zeros(CARD.parameters)))
    wait_until(lambda: len(lines()) == 2)
    assert [line.rpartition(" ")[0] for line in lines()] == [f"$HOME is; not expanded {n}" for n in (3, 4)]
    assert Path(lines()[1].rpartition(" ")[2]).read_bytes() == (harness.released / "model.tflite").read_bytes()


@pytest.mark.parametrize(
    ("examples", "before", "after", "far"),
    [
        (1, 1.0, 0.0, False),
        (8, 1.0, 0.0, False),
        (15, 1.0, 0.0, True),
        (40, 0.95, 0.85, False),
        (40, 0.95, 0.5, True),
        (100, 0.9, 0.88, False),
        (100, 0.9, 0.7, True),
    ],
)
def test_accuracy_drop_holds_back_a_version_only_with_enough_examples(
    examples: int, before: float, after: float, far: bool
) -> None:
    """The examples that the new version gets right, the old one did too."""
    old, new = (np.arange(examples) < round(part * examples) for part in (before, after))
    assert is_far_worse(old.astype(float), new.astype(float), Metric.ACCURACY, tolerance=0.05) is far


@pytest.mark.parametrize(("examples", "far"), [(10, False), (11, True)])
@pytest.mark.parametrize("error", [0.1, 50.0])
def test_a_doubled_error_is_far_worse_from_eleven_examples_on(examples: int, far: bool, error: float) -> None:
    before = np.full(examples, error)
    assert is_far_worse(before, 2 * before, Metric.ERROR, tolerance=0.05) is far
    assert not is_far_worse(2 * before, before, Metric.ERROR, tolerance=0.05)


@pytest.mark.parametrize(("lost", "far"), [(13, False), (14, True)])
def test_a_loss_of_exactly_three_standard_errors_is_not_far_worse(lost: int, far: bool) -> None:
    before = np.r_[np.ones(lost), 0.0]
    assert is_far_worse(before, 1 - before, Metric.ACCURACY, tolerance=0.05) is far


def test_an_error_that_rises_on_only_one_example_is_not_far_worse() -> None:
    assert not is_far_worse(np.ones(100), np.r_[np.ones(99), 11.0], Metric.ERROR, tolerance=0.05)


@pytest.mark.parametrize(
    ("missed", "still_found", "empty", "far"),
    [
        pytest.param(11, 0, 0, True, id="enough missed objects"),
        pytest.param(11, 1, 0, False, id="an object that both find is evidence"),
        pytest.param(3, 0, 100, False, id="empty pictures are not evidence"),
    ],
)
def test_a_detector_is_far_worse_only_if_the_pictures_with_a_box_show_it(
    missed: int, still_found: int, empty: int, far: bool
) -> None:
    hit, miss, nothing = (1, 0, 0), (0, 0, 1), (0, 0, 0)  # True positives, false positives and false negatives.
    unchanged = [hit] * still_found + [nothing] * empty
    before = np.array([hit] * missed + unchanged, float)
    after = np.array([miss] * missed + unchanged, float)
    assert is_far_worse(before, after, Metric.F1, tolerance=0.05) is far


def balanced_scores(normal_recall: float, fault_recall: float, *, faults: int) -> Any:
    """Return the scores of a version on a device that has 1,000 normal examples and some faults."""
    y = np.repeat([0, 1], [1000, faults])
    examples = dataset.load(DataConfig(), CARD, arrays=(np.zeros((len(y), *CARD.input_shape), np.float32), y))
    sample, weights = measured_sample(CARD, examples)
    assert len(set(sample)) == len(sample) == MAX_MEASURED_EXAMPLES
    is_right = np.r_[np.arange(1000) < 1000 * normal_recall, np.arange(faults) < faults * fault_recall]
    scores = weights * is_right[sample]
    assert scores.mean() == pytest.approx((normal_recall + fault_recall) / 2, abs=0.02)
    return scores


@pytest.mark.parametrize(
    ("before", "after", "faults", "is_held_back"),
    [
        pytest.param((1, 0.2), (0.7, 0.9), 30, False, id="finds the fault, with false alarms"),
        pytest.param((0.7, 1), (1, 0), 30, True, id="loses the fault, with a better plain accuracy"),
        pytest.param((1, 1), (1, 0), 1, False, id="misses the only example of the fault"),
        pytest.param((1, 1), (0, 0), 1, True, id="misses everything"),
    ],
)
def test_a_classifier_is_checked_by_its_balanced_accuracy(
    before: tuple[float, float], after: tuple[float, float], faults: int, is_held_back: bool
) -> None:
    old, new = (balanced_scores(*recalls, faults=faults) for recalls in (before, after))
    assert is_far_worse(old, new, CARD.compared_metric, tolerance=0.05) is is_held_back


def test_a_certain_fall_by_exactly_the_tolerance_is_not_far_worse() -> None:
    assert not is_far_worse(np.ones(100), np.full(100, 0.75), Metric.ACCURACY, tolerance=0.25)


@pytest.mark.parametrize("scores", [[], [0.75] * 50], ids=["no examples", "within the tolerance"])
def test_the_version_in_use_is_not_measured_again_unless_the_new_one_looks_worse(
    tmp_path: Path, scores: list[float]
) -> None:
    trainer = mock.Mock(spec=["measure"], measure=mock.Mock(side_effect=[np.ones(50), np.array(scores)]))
    harness = ReleaseHarness(tmp_path, trainer=trainer, tolerance=0.25)
    harness.offer(1, DIGITS.data)
    assert harness.offer(2, DIGITS.data) == ReleaseState(2)
    assert trainer.measure.call_count == 2


def test_a_graph_that_crashes_the_runtime_is_held_back_and_a_released_graph_is_not_probed(tmp_path: Path) -> None:
    probes = mock.Mock()
    probes.find_crash.side_effect = ["it crashes", ""]
    harness = ReleaseHarness(tmp_path, probes=probes)
    assert harness.offer(1, DIGITS.data).held_back == HeldBack.CRASHES
    assert harness.offer(2, DIGITS.data) == ReleaseState(2)
    assert harness.offer(3, DIGITS.data) == ReleaseState(3)
    probes.find_crash.assert_called_with(CARD, tmp_path / "2.tflite")


@pytest.mark.long
def test_equal_versions_are_rarely_held_back_by_chance() -> None:
    rng = np.random.default_rng(1)
    for examples in (5, 10, 20, 50, 100):
        for metric in (Metric.ACCURACY, Metric.F1, Metric.ERROR):
            held = 0
            for _ in range(2000):
                old, new = rng.random((2, examples))
                if metric is Metric.ACCURACY:
                    old, new = (old < 0.8).astype(float), (new < 0.8).astype(float)
                held += is_far_worse(old, new, metric, tolerance=0.05)
            assert held <= 10, (examples, metric)


@pytest.mark.long
def test_device_reports_a_held_back_version_to_its_gateway(site: Site) -> None:
    site.thread()
    site.publish_model()
    status = site.wait_status(lambda s: s["release"]["version"] == 1)
    assert status["release"] == {"version": 1, "held_back": "", "detail": "", "personal": ""}
    assert (site.directory / "state" / "release" / "model.tflite").read_bytes() == MODEL.data
    # So far that the product of the weights is not finite.
    manifest, blobs, _ = next_version(site, 1e15)
    site.gateway.publish_model(manifest, blobs, missing=frozenset())
    site.gateway.wait(lambda: site.gateway.presence["d-1"].held_back == HeldBack.NOT_FINITE)
    status = site.wait_status(lambda s: s["release"]["held_back"])
    assert status["model_version"] == 2
    assert status["release"]["version"] == 1


@pytest.mark.long
def test_restarted_device_reports_held_back_status_until_it_rechecks(site: Site) -> None:
    DeviceStore(site.directory / "state").close()
    earlier = StatusFile(site.directory / "state" / "status.json", device="d-1", software="test")
    earlier.release = ReleaseState(1, HeldBack.WORSE)
    earlier.write(0, ByteCount(), {})
    site.thread()
    site.gateway.wait(lambda: "d-1" in site.gateway.presence)
    assert site.gateway.presence["d-1"].held_back == HeldBack.WORSE
    site.publish_model()
    site.gateway.wait(lambda: not site.gateway.presence["d-1"].held_back)


@pytest.mark.long
def test_device_with_a_privacy_ledger_reports_held_back_status_only_locally(site: Site) -> None:
    store = DeviceStore(site.directory / "state")
    store.debit(site.device.certificate.fleet, PrivacySpending(participations=1, most=5))
    store.close()
    site.thread()
    manifest, blobs, _ = next_version(site, 1e15)
    site.publish_model()
    site.wait_status(lambda s: s["release"]["version"] == 1)
    site.gateway.publish_model(manifest, blobs, missing=frozenset())
    site.wait_status(lambda s: s["release"]["held_back"] == HeldBack.NOT_FINITE)
    assert site.gateway.presence["d-1"].held_back == ""
    assert b"model_" not in site.runtime._presence.ready()


def test_older_version_is_compared_in_a_canary_release_but_not_in_a_rollback(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    harness.offer(7, with_weights(weights))
    assert harness.offer(1, DIGITS.data, fraction=0.5).held_back == HeldBack.WORSE
    assert harness.offer(1, DIGITS.data, fraction=1.0) == ReleaseState(1)


@pytest.mark.long_cases
@pytest.mark.parametrize(("rollback", "used"), [(0, 7), (7, 7), (8, 9), (9, 9)])
def test_rollback_replaces_a_better_version_that_predates_it(
    tmp_path: Path, trained: Any, rollback: int, used: int
) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    harness.offer(7, with_weights(weights))
    assert harness.offer(9, DIGITS.data, rollback=rollback).version == used


@pytest.mark.long_cases
@pytest.mark.parametrize("fraction", [0.5, 1.0])
@pytest.mark.parametrize(("withdrawn", "used"), [((6, 8), 7), ((7,), 9)])
def test_later_release_replaces_a_better_version_only_if_it_lists_it_as_withdrawn(
    tmp_path: Path, trained: Any, withdrawn: tuple[int, ...], used: int, fraction: float
) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    harness.offer(7, with_weights(weights))
    assert harness.offer(9, DIGITS.data, withdrawn=withdrawn, fraction=fraction).version == used


def test_withdrawn_release_stays_until_its_replacement_runs(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    harness.offer(7, with_weights(weights))
    state = harness.offer(9, with_weights(weights * np.nan), withdrawn=(7,))
    assert (state.version, state.held_back) == (7, HeldBack.NOT_FINITE)


def test_release_is_settled_only_if_it_was_not_held_back(tmp_path: Path, trained: Any) -> None:
    weights, x, y = trained
    np.savez(tmp_path / "data.npz", x=x, y=y)
    harness = ReleaseHarness(tmp_path)
    for version, values, settled in ((1, weights, True), (2, np.full_like(weights, np.nan), False)):
        harness.offer(version, with_weights(values))
        assert harness.releases.is_settled is settled
