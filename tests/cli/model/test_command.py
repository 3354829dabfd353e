"""Output of `fleetfed model check` for an engineer's own Keras model."""

import json

import pytest

from fleetfed.cli.app import run

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]

MODELS = """
import keras
layers = keras.layers

def prices():
    base = layers.Dense(8, activation="relu", trainable=False)
    return keras.Sequential([keras.Input((5,)), base, layers.BatchNormalization(), layers.Dense(1)])

def single():
    return keras.Sequential([keras.Input((5,)), layers.Dense(1, "softmax")])
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nets.py").write_text(MODELS)


def test_model_check_reports_task_loss_and_parameter_counts(capsys):
    assert run(["model", "check", "nets.py:prices", "--loss", "mse", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert said["problems"] == []
    assert (said["objective"], said["loss"], said["metric"]) == ("regression", "mean_squared_error", "error")
    assert (said["trained"], said["statistics"], said["frozen"]) == (8 + 8 + 8 + 1, 16, 5 * 8 + 8)
    assert said["weights_bytes"] == 4 * (25 + 16 + 48)


def test_model_check_fails_with_a_remedy_for_an_unbuildable_model(capsys):
    assert run(["model", "check", "nets.py:single"]) == 2
    said = capsys.readouterr().out
    assert "nets.py:single cannot be built:" in said
    assert "a softmax over a single output is always 1\n  end the model with a sigmoid" in said
