"""Building a model: its weights, its card, determinism and the options."""

from __future__ import annotations

import sys

import numpy as np
import pytest
from fleetfed_testing import linear_models
from fleetfed_testing.keras_models import small

from fleetfed.models import zoo
from fleetfed.models.builder.build import _builder_name
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model, Sgd
from fleetfed.shared.model.table import read_weights

tensorflow = pytest.mark.tensorflow
quiet = pytest.mark.filterwarnings("ignore")
SOURCE = "fleetfed.models.zoo.models:digits"


@tensorflow
@quiet
def test_a_model_is_built_with_its_own_weights_from_a_file_and_from_a_function(tmp_path, monkeypatch):
    from fleetfed.models.builder import build_from_source, build_to_directory

    model = small()
    model.save(tmp_path / "saved.keras")
    built = build_from_source(str(tmp_path / "saved.keras"), batch_size=3, class_names=("a", "b", "c"))
    flat = np.concatenate([value.reshape(-1) for value in model.get_weights()])
    assert read_weights(built.data, built.card.table).tobytes() == flat.tobytes()
    assert built.card.class_names == ("a", "b", "c")
    assert (built.card.name, built.card.batch, built.card.output.probabilities) == ("small", 3, True)
    x = np.random.default_rng(0).normal(size=(7, 5)).astype(np.float32)
    assert np.abs(Model(built.data, built.card).infer(x) - model(x).numpy()).max() < 1e-5

    (tmp_path / "my_models.py").write_text(
        "import keras\n\ndef make():\n    layers = [keras.Input((5,)), keras.layers.Dense(2, name='scores')]\n"
        "    model = keras.Sequential(layers)\n    model.compile(loss='mse')\n    return model\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    paths = build_to_directory(
        f"{tmp_path}/my_models.py:make",
        tmp_path / "out",
        name="mine",
        batch_size=2,
        input_range=(-1.5, 1.5),
        input_unit="g",
    )
    card = ModelCard.decode(paths.card.read_bytes())
    assert (paths.model.name, card.name, card.task) == ("mine.tflite", "mine", "regression")
    assert build_from_source("my_models:make", batch_size=2, name="mine").card.layout == card.layout
    assert (card.inputs[0].range, card.inputs[0].unit) == ((-1.5, 1.5), "g")
    Model(paths.model, card).get_weights()


@tensorflow
@quiet
@pytest.mark.usefixtures("no_build_cache")
def test_the_same_model_gives_the_same_file():
    from fleetfed.models.builder import build

    model = small()
    first, second = build(model, batch_size=2), build(model, batch_size=2)
    assert first == second


@tensorflow
@quiet
def test_a_model_with_a_loop_still_evaluates_after_inference_on_another_batch_size():
    import keras

    from fleetfed.models.builder import build

    model = keras.Sequential([keras.Input((80, 2)), keras.layers.SimpleRNN(3), keras.layers.Dense(1)])
    built = build(model, loss="mse")
    x = np.random.default_rng(0).normal(size=(4, 80, 2)).astype(np.float32)
    y = np.zeros((4, 1), np.float32)
    with Model(built.data, built.card) as own:
        before = own.evaluate(x, y)
        own.infer(x[:1])
        assert own.evaluate(x, y) == before


@tensorflow
@quiet
def test_first_subgraph_runs_inference_without_the_signature_api():
    from ai_edge_litert.interpreter import Interpreter

    from fleetfed.models.builder import build

    model = small()
    interpreter = Interpreter(model_content=build(model, batch_size=4).data)
    interpreter.allocate_tensors()
    (x,), (scores,) = interpreter.get_input_details(), interpreter.get_output_details()
    example = np.linspace(-1, 1, 5, dtype=np.float32)[None]
    interpreter.set_tensor(x["index"], example)
    interpreter.invoke()
    assert (x["name"], scores["name"]) == ("x", "scores")
    assert np.abs(interpreter.get_tensor(scores["index"]) - model(example)).max() < 1e-6


@tensorflow
@quiet
def test_gradient_clipping_is_built_in_only_on_request():
    from fleetfed.models.builder import build

    assert not build(small(), batch_size=4).card.clips
    built = build(small(), batch_size=4, clip=True)
    assert built.card.clips
    x, y = np.ones((4, 5), np.float32), np.zeros(4, np.int32)
    with Model(built.data, built.card) as model:
        start = model.get_weights()
        model.train_epoch(x, y, optimizer=Sgd(lr=1.0, clip_norm=1e-3), order=np.arange(4))
        moved = model.get_weights() - start
    norms = [np.linalg.norm(moved[part]) for part in built.card.table.splits()]
    assert max(norms) == pytest.approx(1e-3, rel=1e-3)


@tensorflow
@quiet
def test_invalid_build_arguments_raise_descriptive_errors():
    from fleetfed.models.builder import build

    for options, message in (
        ({"name": "Big Model"}, "model name"),
        ({"name": "x" * 49}, "model name"),
        ({"batch_size": 0}, "`batch_size` must be an int between 1 and 4096, not 0"),
        ({"class_names": ["one"]}, "expected 3 class names, got 1"),
        ({"class_names": ["1", "2", "3"]}, "class 0 cannot be named '1', because a numeric name must equal"),
    ):
        with pytest.raises(ConfigError, match=message):
            build(small(), **options)


def test_build_without_tensorflow_reports_the_install_command(monkeypatch):
    from fleetfed.models.builder import build_from_source

    monkeypatch.setitem(sys.modules, "tensorflow", None)
    with pytest.raises(ConfigError, match=r"pip install 'fleetfed\[model\]'"):
        build_from_source(SOURCE)


@tensorflow
@quiet
def test_card_says_whether_the_data_may_name_the_columns():
    import keras

    from fleetfed.models import builder

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(5), keras.layers.Dense(2, activation="softmax")])
    card = builder.build(model, sample_rate=8000).card
    assert (card.has_strict_inputs, card.has_fixed_inputs, card.inputs[0].sample_rate) == (True, False, 8000)
    model.layers[0].bias.assign(np.arange(5, dtype=np.float32) / 10)
    assert builder.build(model).card.has_fixed_inputs, "a trained base under a new head"


def test_only_a_file_with_protected_outputs_names_another_builder():
    digits = zoo.load("digits")
    version = digits.card.builder.rpartition(" ")[2]
    assert _builder_name(digits.data, version) == digits.card.builder
    assert _builder_name(linear_models.classifier().data, version) != digits.card.builder
