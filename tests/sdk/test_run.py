"""The result of a run: its files, its history and its plot."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import X, Y, run
from fleetfed_testing.small_models import small_model

from fleetfed import Run
from fleetfed.sdk.run import HISTORY_COLUMNS, make_row, progress_line
from fleetfed.shared.errors import ConfigError


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
def test_keras_model_is_trained_and_converted_back_to_keras() -> None:
    import keras

    model = keras.Sequential([keras.Input((8, 8, 1)), keras.layers.Flatten(), keras.layers.Dense(10, "softmax")])
    result = run(5, model, epochs=5, validation=(X, Y))
    accuracy = (np.argmax(result.to_keras(model)(X), axis=1) == Y).mean()
    assert 0.7 < accuracy == pytest.approx(result.history[-1]["accuracy"])


def row(number: int, **known: Any) -> dict[str, Any]:
    traffic = {"bytes_up": 1_500_000, "bytes_down": 500_000}
    return make_row({"round": number, "outcome": "committed", "contributors": 4, "seconds": 1.0} | traffic | known)


def run_with(*history: dict[str, Any]) -> Run:
    file, card = small_model()
    return Run(model=file, card=card, history=list(history))


@pytest.mark.parametrize(
    ("known", "line"),
    [
        ({"outcome": "aborted", "reason": "too few"}, "round 7 aborted: too few"),
        ({"accuracy": 0.5}, "round 7 accuracy 0.5000 4 devices up 1.5 MB down 500.0 kB 1.00 s"),
        (
            {"holdout_error": 2.5, "epsilon": 1.234, "missing": {"late": 2}},
            "round 7 held-out error 2.5 4 devices up 1.5 MB down 500.0 kB 1.00 s epsilon 1.23 without: late (2)",
        ),
    ],
)
def test_progress_line_omits_unknown_values(known: dict[str, Any], line: str) -> None:
    assert progress_line(row(7, **known)).split() == line.split()


def test_run_repr_shows_the_last_score() -> None:
    assert repr(run_with()).startswith("<Run of small: 0 rounds, file ")
    assert "3 rounds, accuracy 0.7500," in repr(run_with(row(1, accuracy=0.5), row(2, accuracy=0.75), row(3)))


def test_a_model_is_saved_with_its_card_and_only_in_its_own_format(tmp_path: Path) -> None:
    result = run_with()
    with pytest.raises(ConfigError, match="use to_keras"):
        result.save(tmp_path / "out.keras")
    assert not list(tmp_path.iterdir())
    path = result.save(tmp_path / "new" / "out.safetensors")
    assert (path.read_bytes(), path.with_suffix(".card").read_bytes()) == (result.model, result.card.encode())


def test_the_history_is_a_data_frame_by_round() -> None:
    pytest.importorskip("pandas")
    frame = run_with(row(4, accuracy=0.5), row(5, accuracy=0.75)).to_pandas()
    assert frame["accuracy"].to_dict() == {4: 0.5, 5: 0.75}
    assert tuple(run_with().to_pandas().columns) == HISTORY_COLUMNS[1:]


def test_the_plot_counts_the_traffic_of_rounds_without_a_score() -> None:
    axes = pytest.importorskip("matplotlib.figure").Figure().subplots()
    run_with(row(1, accuracy=0.5), row(2), row(3, accuracy=0.75)).plot(axes, label="first")
    assert axes.lines[0].get_xydata().tolist() == [[2, 0.5], [6, 0.75]]
    assert [text.get_text() for text in axes.get_legend().get_texts()] == ["first"]
    with pytest.raises(ConfigError, match="no round has been evaluated"):
        run_with(row(1)).plot(axes)
