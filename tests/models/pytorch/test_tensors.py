from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.training.operator_versions import read_model
from fleetfed.models.pytorch.tensors import build_from_tensors, read_arrays
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard, Task, TensorKind
from fleetfed.shared.model.tensors import flat_weights, read_tensors
from fleetfed.shared.wire.metric import Metric

WEIGHTS = {
    "net.0.weight": np.arange(6, dtype=np.float64).reshape(2, 3),
    "net.1.running_mean": np.array([0.5, 0.25], dtype=np.float16),
    "net.1.running_var": np.ones(2, dtype=np.float32),
    "net.1.num_batches_tracked": np.array(7),
    "scale": np.array(2.0),
}


def test_the_file_holds_every_weight_as_float32_under_its_name() -> None:
    file, card = build_from_tensors(WEIGHTS, name="net", classes=2)
    found = read_tensors(file, card)
    assert set(found) == set(WEIGHTS) - {"net.1.num_batches_tracked"}
    assert all(value.dtype == np.float32 for value in found.values())
    np.testing.assert_array_equal(found["net.0.weight"], WEIGHTS["net.0.weight"])
    assert found["scale"].tolist() == [2.0]
    assert card.suffix == ".safetensors"


def test_running_mean_and_variance_tensors_are_detected_by_name() -> None:
    _, card = build_from_tensors(WEIGHTS, name="net")
    kinds = {slot.name: kind for slot, kind in zip(card.tensors, card.kinds, strict=True)}
    assert kinds["net.1.running_mean"] is TensorKind.MEAN
    assert kinds["net.1.running_var"] is TensorKind.VARIANCE
    assert kinds["net.0.weight"] is kinds["scale"] is TensorKind.TRAINED


def test_classes_decide_the_task_and_its_metric() -> None:
    _, classifier = build_from_tensors(WEIGHTS, name="net", classes=3)
    _, other = build_from_tensors(WEIGHTS, name="net")
    assert (classifier.task, classifier.metric) == (Task.CLASSIFICATION, Metric.ACCURACY)
    assert (other.task, other.metric) == (Task.REGRESSION, Metric.ERROR)


def test_flat_weights_contains_every_tensor_value() -> None:
    file, card = build_from_tensors(WEIGHTS, name="net")
    tensors = read_tensors(file, card)
    flat = flat_weights(tensors, card)
    assert flat.shape == (card.parameters,)
    assert sorted(flat) == sorted(value for each in tensors.values() for value in each.reshape(-1))


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"scale": None}, "scale is missing"),
        ({"scale": np.zeros(2)}, "scale has shape"),
        ({"more": np.zeros(1)}, "more is not in the model"),
    ],
)
def test_tensors_that_do_not_match_the_card_are_rejected(change: dict[str, np.ndarray | None], says: str) -> None:
    file, card = build_from_tensors(WEIGHTS, name="net")
    tensors = {name: value for name, value in (read_tensors(file, card) | change).items() if value is not None}
    with pytest.raises(ConfigError, match=says):
        flat_weights(tensors, card)


@pytest.mark.parametrize(
    ("tensors", "says"),
    [
        ({"n": np.array([1, 2])}, "has no weights"),
        ({"w": np.array([np.nan])}, "'w' contains NaN"),
        ({"w": np.array([1e300])}, "'w' contains NaN"),
    ],
)
def test_untrainable_tensors_and_invalid_model_names_are_rejected(tensors: dict[str, np.ndarray], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        build_from_tensors(tensors, name="net")
    with pytest.raises(ConfigError, match="Not A Name"):
        build_from_tensors(WEIGHTS, name="Not A Name")


@pytest.mark.parametrize("suffix", [".npz", ".safetensors"])
def test_a_published_model_is_read_back_from_its_files(tmp_path: Path, suffix: str) -> None:
    arrays: dict[str, Any] = {name: np.asarray(value) for name, value in WEIGHTS.items()}
    given = tmp_path / f"weights{suffix}"
    if suffix == ".npz":
        np.savez(given, **arrays)
    else:
        from safetensors.numpy import save_file

        save_file(arrays, given)
    file, card = build_from_tensors(read_arrays(given), name="net")
    (tmp_path / "net.safetensors").write_bytes(file)
    (tmp_path / "net.card").write_bytes(card.encode())
    assert read_model(tmp_path / "net.safetensors", tmp_path / "net.card").card == ModelCard.decode(card.encode())
    (tmp_path / "net.safetensors").write_bytes(b"\x1c\0\0\0TFL3" + file[8:])
    with pytest.raises(ConfigError, match="SHA-256 of the graph"):
        read_model(tmp_path / "net.safetensors", tmp_path / "net.card")


@pytest.mark.parametrize(("name", "says"), [("w.npz", "corrupt"), ("w.safetensors", "corrupt"), ("w.pt", "save_file")])
def test_unsupported_weight_files_are_rejected_with_a_remedy(tmp_path: Path, name: str, says: str) -> None:
    (tmp_path / name).write_bytes(b"rubbish")
    with pytest.raises(ConfigError, match=says):
        read_arrays(tmp_path / name)
    with pytest.raises(ConfigError, match="No such file"):
        read_arrays(tmp_path / f"no-{name}")
