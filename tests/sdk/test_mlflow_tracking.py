"""`MLflowCallback` against MLflow on SQLite."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from fleetfed_testing.simulated_digits import X, Y, run

from fleetfed import MLflowCallback
from fleetfed.sdk.models import as_run

pytestmark = pytest.mark.slow


def test_mlflow_run_records_settings_rounds_and_models(mlflow_uri: str) -> None:
    from mlflow import MlflowClient

    callback, client = MLflowCallback("digits", run_name="first", tracking_uri=mlflow_uri), MlflowClient(mlflow_uri)
    found = run(3, epochs=2, monitor="f1", validation=(X, Y), callbacks=[callback])
    (logged,) = client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    assert (logged.info.run_name, logged.info.status) == ("first", "FINISHED")
    assert logged.data.params == {"rounds": "3", "monitor": "f1", "training.epochs": "2"}
    history = client.get_metric_history(callback.run_id, "f1")
    assert {each.step: each.value for each in history} == {row["round"]: row["f1"] for row in found.history}
    for directory, expected in (("model", found), ("best", found.best)):
        files = Path(client.download_artifacts(callback.run_id, directory))
        assert as_run(files / "model.tflite").sha256 == expected.sha256

    with pytest.raises(ZeroDivisionError):
        run(callbacks=[callback, lambda _: 1 / 0])
    assert client.get_run(callback.run_id).info.status == "FAILED"


def test_callback_reuses_the_active_mlflow_run_and_leaves_it_open(
    mlflow_uri: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import mlflow

    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_uri)
    with mlflow.start_run() as active:
        run(2, run(1, callbacks=[MLflowCallback()]), callbacks=[MLflowCallback()])
        assert mlflow.get_run(active.info.run_id).info.status == "RUNNING"
    assert [each.step for each in mlflow.MlflowClient().get_metric_history(active.info.run_id, "bytes_up")] == [1, 2, 3]


def test_class_names_that_mlflow_rejects_are_cleaned_and_stay_distinct(mlflow_uri: str) -> None:
    from mlflow import MlflowClient

    callback = MLflowCallback(tracking_uri=mlflow_uri)
    callback.on_run_begin({"training": {"class_weight": {"fault (inner race)": 2.0, "<5": 3.0, ">5": 4.0}}})
    assert MlflowClient(mlflow_uri).get_run(callback.run_id).data.params == {
        "training.class_weight.fault _inner race_": "2.0",
        "training.class_weight._5": "3.0",
        "training.class_weight._5_": "4.0",
    }


@pytest.mark.parametrize("method", ["log_param", "log_artifacts"])
def test_run_is_marked_as_failed_if_logging_fails(
    mlflow_uri: str, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    from mlflow import MlflowClient

    monkeypatch.setattr(MlflowClient, method, Mock(side_effect=OSError("disk full")))
    callback = MLflowCallback(tracking_uri=mlflow_uri)
    with pytest.raises(OSError, match="disk full"):
        run(1, callbacks=[callback])
    assert MlflowClient(mlflow_uri).get_run(callback.run_id).info.status == "FAILED"
