"""The built-in models learn from a directory of logs, and a wrong description gets a clear error."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.pumps import CHANNELS, WINDOW, describe, first_day, model, rows, windows_of, write_log

import fleetfed
from fleetfed.models.export.compare import predict
from fleetfed.models.export.inference import make_inference_file
from fleetfed.models.sensors import description
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.wire import compression

SIZES = (20, 30, 75, 120, 200)


def train(directory: Path, kind: str, values: Any, labels: Any = None, rounds: int = 4, **settings: Any) -> Any:
    for size in SIZES:
        write_log(directory / f"logs/{size}.csv", values(size), labels)
    settings.setdefault("policy", {"exact_statistics": False})
    return fleetfed.simulate(describe(directory, kind), directory / "logs", rounds, progress=False, **settings)


@pytest.mark.long
def test_a_detector_finds_a_small_fault_on_pumps_of_any_size(tmp_path: Path) -> None:
    run = fleetfed.build(describe(tmp_path))
    for size in SIZES:
        new, log = windows_of(rows(100, size)), write_log(tmp_path / f"{size}.csv", rows(300, size, seed=size))
        assert run.anomaly(new, normal=log).is_anomaly.mean() < 0.05
        faulty = run.anomaly(new * [1, 0.9], normal=log)
        assert (faulty.is_anomaly.all(), set(faulty.channel)) == (True, {1})
    with pytest.raises(ConfigError, match="Use anomaly"):
        run.predict(new)


@pytest.mark.long
def test_simulating_the_detector_says_that_there_is_nothing_to_train(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nothing to train.*classifier.*backtest"):
        train(tmp_path, "detector", lambda size: rows(300, size))


@pytest.mark.long
def test_a_forecaster_beats_the_last_value_in_every_channel_of_a_new_pump(tmp_path: Path) -> None:
    def cycle(size: float) -> Any:
        return np.array([size, size / 10]) * (1 + 0.05 * np.sin(np.arange(500)[:, None] / [3, 5] + size))

    run, new = train(tmp_path, "forecaster", cycle, rounds=6), cycle(50)
    x, y = first_day(windows_of(new[:-2])), new[WINDOW + 1 :]
    assert (abs(run.predict(x) - y).mean(0) < 0.6 * abs(x[:, -1] - y).mean(0)).all()


def wearing(size: float) -> Any:
    values = rows(600, size, seed=int(size))
    values[300:, 1] *= np.random.default_rng(1).normal(1, 0.1, 300)
    return values


LABELS = ["normal"] * 300 + ["worn"] * 300


@pytest.mark.long
def test_a_classifier_learns_the_labels_of_the_logs(tmp_path: Path) -> None:
    run = train(tmp_path, "classifier", wearing, LABELS, rounds=6)
    assert run.evaluate(write_log(tmp_path / "new.csv", wearing(90), LABELS))["accuracy"] > 0.9
    worn, normal = windows_of(wearing(90)[300:]), wearing(90)[:300]
    from_log = run.predict(worn, normal=write_log(tmp_path / "unlabeled.csv", normal))
    np.testing.assert_array_equal(from_log, run.predict(worn, normal=windows_of(normal)))
    assert from_log.argmax(1).mean() > 0.9
    with pytest.raises(ConfigError, match=r"Use predict\(x, normal"):
        run.predict(worn)
    with pytest.raises(ConfigError, match="no example has that class"):
        run.evaluate(worn, np.ones(len(worn), int))


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("text", "normal_class"),
    [
        ('model = "forecaster"\nhorizon = 1', None),
        ('model = "classifier"\nclasses = ["walk", "sit"]', None),
        ('model = "classifier"\nclasses = ["leak", "Healthy"]', 1),
    ],
)
def test_the_shortest_window_of_one_constant_channel_gives_finite_outputs(tmp_path, text, normal_class) -> None:
    (tmp_path / "tiny.toml").write_text(f"{text}\nperiod = 1\nwindow = 2\nchannels.a.range = [0, 9]")
    built = description.build(tmp_path / "tiny.toml")
    assert (built.card.normal_class, built.card.scales_on_device) == (normal_class, normal_class is not None)
    with Model(built.data, built.card) as runtime:
        assert np.isfinite(runtime.infer(np.ones((1, *built.card.input_shape), np.float32))).all()


@pytest.mark.parametrize("kind", description.BUILT_IN_MODELS)
@pytest.mark.long
def test_a_built_in_model_has_a_repeatable_card_and_exports(tmp_path: Path, kind: str) -> None:
    built, x = description.build(describe(tmp_path, kind), seed=5), windows_of(rows(12))
    x = first_day(x) if kind == "forecaster" else x
    assert built.card == model(kind).card
    assert is_untrained(built.data, built.card) == (kind != "detector")
    with Model(built.data, built.card) as runtime:
        np.testing.assert_allclose(predict(make_inference_file(built.data), x), runtime.infer(x), rtol=1e-3, atol=1e-4)


# The noise for only five devices is larger than a step may be.
@pytest.mark.filterwarnings("ignore:round .*largest_step")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["forecaster", "classifier"])
def test_a_built_in_model_trains_under_a_privacy_floor(tmp_path: Path, kind: str) -> None:
    policy = {"exact_statistics": False, "privacy": {}}
    privacy = {"mechanism": "gateways", "epsilon": 8, "participations": 2}
    run = train(tmp_path, kind, wearing, LABELS, rounds=2, policy=policy, privacy=privacy, weight_cap=1)
    assert [row["contributors"] for row in run.history] == [5, 5]
    assert 0 < run.history[-1]["epsilon"] <= 8


@pytest.mark.filterwarnings("ignore:mine.tflite was imported")
@pytest.mark.long
def test_only_an_autoencoder_can_be_standardized_on_devices(tmp_path: Path) -> None:
    vector = Path(__file__).parents[2] / "vectors/task_autoencoder"
    size = ModelCard.decode(vector.with_suffix(".card").read_bytes()).file_bytes
    trainable = compression.decompress(vector.with_suffix(".tflite.zst").read_bytes(), size=size)
    (tmp_path / "mine.tflite").write_bytes(make_inference_file(trainable))
    with pytest.warns(UserWarning, match="applications get the trainable file"):
        assert fleetfed.build(tmp_path / "mine.tflite", standardize="device").card.scales_on_device
    with pytest.raises(ConfigError, match="needs an autoencoder"):
        fleetfed.build(model("forecaster").save(tmp_path), standardize="device")


@pytest.mark.long
def test_a_users_forecaster_takes_the_same_description_and_only_consecutive_rows(tmp_path: Path) -> None:
    (tmp_path / "mine.tflite").write_bytes(make_inference_file(model("forecaster").data))
    path = describe(tmp_path, "forecaster")
    path.write_text(path.read_text().replace('"forecaster"', '"mine.tflite"').replace("window = 8", ""))
    card, built_in = description.build(path).card, model("forecaster").card.series
    assert built_in is not None
    assert (card.series, card.window, card.output.forecasts) == (replace(built_in, earlier_days=False), 14, True)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('model = "detecter"', "must be detector, forecaster"),
        ('model = "forecaster"', "needs `horizon`"),
        ('model = "classifier"', "needs `classes`"),
        ('model = "detector"\nchannels.a = { range = [1, 0] }', "must rise"),
        ('model = "detector"\nchannels.a = { range = [0, 1], max_gap = 0.5 }', "max_gap of channel a"),
        ('model = "detector"\nchannels.a = { range = [0, 1], topic = "a" }', "channels.a.topic"),
        ('model = "pumps.tflite"\nchannels.a = { range = [0, 1] }', r"shape \(window, 3\)"),
    ],
)
def test_a_wrong_description_is_rejected(tmp_path: Path, text: str, error: str) -> None:
    model().save(tmp_path)
    (tmp_path / "wrong.toml").write_text(f"period = 1\n{text}{CHANNELS}")
    with pytest.raises(ConfigError, match=error):
        description.build(tmp_path / "wrong.toml")
