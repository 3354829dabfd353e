from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.device import CurrentModel
from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.serving.loaded_model import LoadedModel
from fleetfed.device.serving.release import describe
from fleetfed.device.storage.records import HeldModel
from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime.interpreter import Model

EXAMPLES = np.random.default_rng(1).random((20, 8, 8, 1), dtype=np.float32)


class Agent:
    """Releases versions as the device's agent does; each seed makes other weights."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.directory = directory / "release"
        self._release = ReleaseDirectory(self.directory)

    def release(self, seed: int, **changes: Any) -> Any:
        """Release a model as a version of its seed's number; returns its scores for the examples."""
        ready = zoo.load("digits", seed=seed)
        path = self._directory / f"{seed}.tflite"
        path.write_bytes(ready.data)
        held = HeldModel(version=seed, sha256=hashlib.sha256(ready.data).digest(), card=bytes(16))
        self._release.put(path, ready.card.encode(), describe(held, ready.card, np.ones(3)) | changes)
        with Model(ready.data, ready.card) as model:
            return model.infer(EXAMPLES)


@pytest.fixture
def agent(tmp_path: Path) -> Agent:
    return Agent(tmp_path)


def test_current_model_predicts_and_loads_new_versions_automatically(agent: Agent) -> None:
    first = agent.release(1)
    model = CurrentModel(agent.directory)
    assert (model.name, model.version) == ("digits", 1)
    assert model.classes == tuple("0123456789")
    np.testing.assert_array_equal(model.predict(EXAMPLES), first)
    assert model.classify(EXAMPLES) == [str(number) for number in first.argmax(axis=1)]
    second = agent.release(2)
    one = model.predict(EXAMPLES[3])
    assert one.shape == (10,)
    np.testing.assert_allclose(one, second[3], rtol=1e-5)
    assert model.version == 2
    assert model.path.read_bytes() == (agent.directory / "model.tflite").read_bytes()


@pytest.mark.parametrize(("probabilities", "border"), [(True, 0.5), (False, 0.0)])
def test_classify_treats_a_single_score_as_the_positive_class(
    agent: Agent, monkeypatch: pytest.MonkeyPatch, probabilities: bool, border: float
) -> None:
    agent.release(1, class_names=["calm", "storm"], probabilities=probabilities)
    model = CurrentModel(agent.directory)
    monkeypatch.setattr(LoadedModel, "predict", lambda _, x, _machine: np.array(x) + border)
    assert model.classify([[-0.1], [0.1]]) == ["calm", "storm"]
    assert model.classify([0.1]) == "storm"


def test_classify_rejects_a_regression_model(agent: Agent) -> None:
    agent.release(1, task="regression")
    with pytest.raises(ConfigError, match="digits is a regression model and has no classes"):
        CurrentModel(agent.directory).classify(EXAMPLES)


def test_current_model_rejects_a_file_path_instead_of_a_directory(agent: Agent) -> None:
    agent.release(1)
    with pytest.raises(ConfigError, match=r"is a file\. Pass the device's release directory"):
        CurrentModel(agent.directory / "model.tflite")


def test_current_model_can_be_created_before_the_first_release(agent: Agent) -> None:
    model = CurrentModel(agent.directory)
    assert model.version == 0
    with pytest.raises(ConfigError, match="no model yet"):
        model.predict(EXAMPLES)
    agent.release(3)
    model.predict(EXAMPLES.tolist())
    assert model.version == 3


def test_unreadable_version_leaves_the_previous_version_in_use(agent: Agent) -> None:
    agent.release(1)
    model = CurrentModel(agent.directory)
    agent.release(2, inputs=7)
    (agent.directory / "model.tflite").resolve().write_bytes(b"no model at all")
    model.predict(EXAMPLES)
    assert model.version == 1
    agent.release(4)
    model.predict(EXAMPLES)
    assert model.version == 4


def test_released_file_runs_in_a_plain_tflite_interpreter(agent: Agent) -> None:
    interpreter = pytest.importorskip("ai_edge_litert.interpreter")
    scores = agent.release(1)
    runtime = interpreter.Interpreter(model_path=str(agent.directory / "model.tflite"))
    runtime.allocate_tensors()
    runtime.set_tensor(runtime.get_input_details()[0]["index"], EXAMPLES[:1])
    runtime.invoke()
    found = runtime.get_tensor(runtime.get_output_details()[0]["index"])
    np.testing.assert_allclose(found, scores[:1], rtol=1e-5)


@pytest.mark.long
def test_predict_is_thread_safe_while_versions_change(agent: Agent) -> None:
    scores = {seed: agent.release(seed) for seed in (1, 2, 3)}
    model = CurrentModel(agent.directory)

    def ask(_: int) -> int:
        found = model.predict(EXAMPLES)
        (seed,) = (seed for seed, wanted in scores.items() if np.allclose(found, wanted, rtol=1e-5))
        return seed

    with ThreadPoolExecutor(4) as threads:
        answers = threads.map(ask, range(200))
        for seed in (1, 2, 3, 1, 2, 3):
            agent.release(seed)
        assert set(answers) <= {1, 2, 3}
    assert ask(0) == 3


@pytest.mark.parametrize(
    ("x", "message"),
    [
        (EXAMPLES[:, :7], r"x has shape \(20, 7, 8, 1\), but this model takes \(8, 8, 1\), or a batch of shape"),
        (EXAMPLES[..., 0], r"x has shape \(20, 8, 8\)"),
        (np.full((8, 8, 1), "a"), "x has dtype <U1, but this model takes float32"),
        ({"y": EXAMPLES}, r"`x` has the keys \['y'\], but this model takes a dict of arrays with these keys: x"),
    ],
)
def test_predict_rejects_mismatched_input_and_suggests_a_fix(agent: Agent, x: Any, message: str) -> None:
    agent.release(1)
    with pytest.raises(ConfigError, match=message):
        CurrentModel(agent.directory).predict(x)


def test_predict_on_a_pytorch_release_requires_the_module_argument(agent: Agent, tmp_path: Path) -> None:
    path = tmp_path / "net.safetensors"
    path.write_bytes(b"weights")
    about = {"version": 5, "suffix": ".safetensors", "name": "net", "inputs": []}
    ReleaseDirectory(agent.directory).put(path, b"card", about)
    model = CurrentModel(agent.directory)
    assert (model.version, model.path.read_bytes()) == (5, b"weights")
    with pytest.raises(ConfigError, match="Pass `module` for PyTorch"):
        model.predict(EXAMPLES)


@pytest.mark.long
def test_current_model_imports_no_device_agent_modules(agent: Agent) -> None:
    agent.release(1)
    program = (
        "import json, sys; from fleetfed.device import CurrentModel; import numpy\n"
        f"CurrentModel({str(agent.directory)!r}).predict(numpy.zeros((8, 8, 1), 'float32'))\n"
        "print(json.dumps([name for name in sys.modules]))"
    )
    loaded = json.loads(subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout)
    assert "numpy" in loaded
    forbidden = ("nacl", "tuf", "securesystemslib", "zstandard", "sqlalchemy", "asyncio", "ssl")
    assert not [name for name in loaded if name.partition(".")[0] in forbidden]
    ours = [name for name in loaded if name.startswith("fleetfed.device.")]
    assert {name.removeprefix("fleetfed.device.") for name in ours} == {
        "serving",
        "serving.current_model",
        "serving.loaded_model",
        "training",
        "training.anomaly",
        "training.window_score",
    }


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_unreadable_release_directory_error_suggests_release_group(agent: Agent) -> None:
    agent.release(1)
    agent.directory.chmod(0)
    with pytest.raises(ConfigError, match=r"release\.group"):
        CurrentModel(agent.directory)
    agent.directory.chmod(0o700)


def test_predict_scales_a_pictures_bytes_as_training_does(agent: Agent) -> None:
    agent.release(1)
    model, pictures = CurrentModel(agent.directory), (EXAMPLES * 255).astype(np.uint8)
    assert model.predict(pictures) == pytest.approx(model.predict(pictures / 255), abs=1e-5)
