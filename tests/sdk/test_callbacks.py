"""Callbacks of a simulation, and TensorBoard's."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.simulated_digits import run

from fleetfed import Callback, Run, TensorBoardCallback
from fleetfed.shared.errors import ConfigError


class Recorder(Callback):
    def __init__(self) -> None:
        self.calls: list[Any] = []

    def on_run_begin(self, settings: Mapping[str, Any]) -> None:
        self.calls.append(settings)

    def on_round_end(self, row: dict[str, Any]) -> None:
        self.calls.append(row)

    def on_run_end(self, run: Run | None) -> None:
        self.calls.append(run)


@pytest.mark.long
def test_callbacks_get_the_settings_each_row_and_the_run() -> None:
    recorder = Recorder()
    found = run(5, epochs=2, callbacks=[dict.clear, recorder], stop=lambda row: row["round"] == 2)
    assert recorder.calls == [{"rounds": 5, "training": {"epochs": 2}}, *found.history, found]
    assert [row["round"] for row in found.history] == [1, 2]


def test_failed_run_still_calls_the_callback_end_hook() -> None:
    recorder = Recorder()
    with pytest.raises(KeyError):
        run(callbacks=[recorder, lambda row: row["nothing"]])
    assert (len(recorder.calls), recorder.calls[-1]) == (3, None)


@pytest.mark.parametrize("given", [Recorder(), [Recorder], [object()], "mlflow"])
def test_invalid_callbacks_argument_is_rejected(given: Any) -> None:
    with pytest.raises(ConfigError, match="callbacks"):
        run(callbacks=given)


@pytest.mark.slow
def test_tensorboard_reads_the_history(tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    found = run(3, metrics=["recall"], callbacks=[TensorBoardCallback(tmp_path)])
    events = EventAccumulator(str(tmp_path)).Reload()
    for name in ("holdout_recall", "bytes_up"):
        read = {each.step: float(make_ndarray(each.tensor_proto)) for each in events.Tensors(name)}
        assert read == pytest.approx({row["round"]: row[name] for row in found.history})
