"""Loading and naming a model from a file or a function."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from fleetfed_testing.keras_models import small

from fleetfed.models.builder import build_from_source
from fleetfed.models.builder.source import load, name_of
from fleetfed.shared.errors import ConfigError


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
def test_invalid_model_sources_raise_descriptive_errors(tmp_path):
    for name in ("broken.keras", "broken.h5"):
        (tmp_path / name).write_bytes(b"not a model")
    (tmp_path / "mine.py").write_text("def fails():\n    return {}['data']\n\ndef forgets():\n    pass\n")
    small().export(tmp_path / "exported", verbose=False)
    for source, message in (
        (str(tmp_path / "missing.keras"), "does not exist"),
        (str(tmp_path / "broken.keras"), "corrupt.*save or copy it again"),
        (str(tmp_path / "broken.h5"), "cannot load"),
        ("nonsense", "must be a .keras or .h5 file"),
        (f"{tmp_path}/exported", "SavedModel.*Save the model as a .keras file"),
        (f"{tmp_path}/mine.py:fails", "line 2 of .*mine.py: KeyError: 'data'"),
        (f"{tmp_path}/mine.py:forgets", "has type NoneType: expected a Keras model"),
        ("no_such_module:make", "No module named"),
        ("math:no_such_function", "has no function"),
        ("math:pi", "has no function"),
        ("os:getcwd", "expected a Keras model"),
        (f"{tmp_path}/missing.py:make", "does not exist"),
    ):
        with pytest.raises(ConfigError, match=message):
            build_from_source(source)


@pytest.mark.parametrize(
    ("source", "own", "expected"),
    [
        ("nets/cnn.keras", "mine", "mine"),
        ("nets/My CNN (2).keras", "sequential_3", "my_cnn_2_"),
        ("nets.py:make_cnn", "functional", "make_cnn"),
        ("x" * 60 + ".h5", "model", "x" * 48),
    ],
    ids=["named", "file", "function", "long"],
)
def test_a_model_with_a_default_name_is_named_after_its_source(source, own, expected):
    assert name_of(source, SimpleNamespace(name=own)) == expected


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", ["keras2.h5", "keras2.keras"])
def test_keras_2_file_is_rejected_and_the_suggested_load_weights_works(name):
    import keras

    # tf_keras 2.22 saved these files.
    path = str(Path(__file__).parents[2] / "vectors" / name)
    with pytest.raises(ConfigError, match=r"saved by Keras 2\.22.*load_weights"):
        load(path)
    series = keras.Input((5, 2))
    x = keras.layers.Bidirectional(keras.layers.LSTM(2))(series)
    model = keras.Model(series, keras.layers.Dense(1)(keras.layers.Add()([x, x])))
    model.load_weights(path)
    assert float(model(keras.ops.ones((1, 5, 2)))[0, 0]) == pytest.approx(-0.251509, abs=1e-5)


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
def test_keras_2_file_loads_if_only_its_training_settings_are_unreadable(tmp_path):
    import h5py
    import keras

    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile(optimizer="adam", loss="mse")
    model.save(path := tmp_path / "steering.h5")
    with h5py.File(path, "a") as file:
        file.attrs["keras_version"] = "2.2.4"
        file.attrs["training_config"] = (
            '{"loss": "mse", "optimizer_config": {"class_name": "Adam", "config": {"lr": 1}}}'
        )
    assert load(str(path)).get_weights()[0].tolist() == model.get_weights()[0].tolist()
