"""Building: sources, determinism, what is shipped, and the proof that stands between the converter and the user."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.interpreter import Model, Sgd
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire import compression

tensorflow = pytest.mark.tensorflow
quiet = pytest.mark.filterwarnings("ignore")
SOURCE = "fleetfed.models.zoo.models:digits"


def small():
    import keras

    layers = [keras.layers.Dense(4, activation="relu"), keras.layers.Dense(3, activation="softmax")]
    return keras.Sequential([keras.Input((5,)), *layers], name="small")


@tensorflow
@quiet
@pytest.mark.parametrize("name", zoo.NAMES)
def test_what_is_shipped_is_what_the_builder_builds(name):
    from fleetfed.models.zoo.ship import shipped_files

    directory = Path(zoo.__file__).parent
    files = shipped_files(name)
    ours, theirs = ModelCard.decode(files[f"{name}.card"]).builder, zoo.load_card(name).builder
    if ours != theirs:
        pytest.skip(f"the shipped files were built with {theirs}, and this is {ours}")
    for file_name, built in files.items():
        shipped = directory.joinpath(file_name).read_bytes()
        if file_name.endswith(".zst"):
            size = ModelCard.decode(directory.joinpath(f"{name}.card").read_bytes()).file_bytes
            built, shipped = compression.decompress(built, size=size), compression.decompress(shipped, size=size)
        if file_name.endswith(".card"):
            same = ModelCard.decode(built) == ModelCard.decode(shipped)
        else:
            same = built == shipped
        assert same, f"{file_name} is stale: run python -m fleetfed.models.zoo.ship"


@tensorflow
@quiet
def test_a_model_is_built_with_its_own_weights_from_a_file_and_from_a_function(tmp_path, monkeypatch):
    from fleetfed.models.builder import build_from_source, build_to_directory

    model = small()
    model.save(tmp_path / "saved.keras")
    built = build_from_source(str(tmp_path / "saved.keras"), batch=3, class_names=("a", "b", "c"))
    flat = np.concatenate([value.reshape(-1) for value in model.get_weights()])
    assert read_weights(built.data, built.card.table).tobytes() == flat.tobytes()
    assert built.card.class_names == ("a", "b", "c")
    assert (built.card.name, built.card.batch, built.card.probabilities) == ("small", 3, True)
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
        batch=2,
        input_range=(-1.5, 1.5),
        input_unit="g",
    )
    card = ModelCard.decode(paths.card.read_bytes())
    assert (paths.model.name, card.name, card.task) == ("mine.tflite", "mine", "regression")
    assert build_from_source("my_models:make", batch=2, name="mine").card.layout == card.layout
    assert (card.inputs[0].range, card.inputs[0].unit) == ((-1.5, 1.5), "g")
    Model(paths.model, card).get_weights()


@tensorflow
@quiet
def test_the_same_model_gives_the_same_file():
    from fleetfed.models.builder import build

    model = small()
    first, second = build(model, batch=2), build(model, batch=2)
    assert first == second


@tensorflow
@quiet
@pytest.mark.parametrize("wrong", ["relu", "gradient", "optimizer", "metric"])
def test_a_file_that_is_wrong_is_not_handed_out(monkeypatch, wrong):
    from fleetfed.models.builder import build, signatures
    from fleetfed.models.builder.rules import BACKWARD, FORWARD

    if wrong == "relu":  # as if the converter had dropped it
        monkeypatch.setitem(FORWARD, "Relu", lambda node: node[0])
    elif wrong == "gradient":
        original = BACKWARD["BiasAdd"]
        monkeypatch.setitem(BACKWARD, "BiasAdd", lambda node, flow: original(node, flow * 1.01))
    elif wrong == "optimizer":
        original_step = signatures.Signatures._update
        monkeypatch.setattr(
            signatures.Signatures,
            "_update",
            lambda self, place, gradient, numbers: original_step(
                self, place, gradient, numbers | {"decay": numbers["decay"] * 1.1}
            ),
        )
    else:
        original_evaluate = signatures.Signatures._evaluate
        monkeypatch.setattr(
            signatures.Signatures,
            "_evaluate",
            lambda self, *feeds: (result := original_evaluate(self, *feeds)) | {"score": result["score"] + 2.0},
        )
    with pytest.raises(ConfigError, match="the converted file is wrong"):
        build(small(), batch=4)


@tensorflow
@quiet
def test_the_first_graph_infers_for_programs_that_know_no_signatures():
    from ai_edge_litert.interpreter import Interpreter

    from fleetfed.models.builder import build

    model = small()
    interpreter = Interpreter(model_content=build(model, batch=4).data)
    interpreter.allocate_tensors()
    (x,), (scores,) = interpreter.get_input_details(), interpreter.get_output_details()
    example = np.linspace(-1, 1, 5, dtype=np.float32)[None]
    interpreter.set_tensor(x["index"], example)
    interpreter.invoke()
    assert (x["name"], scores["name"]) == ("x", "scores")
    assert np.abs(interpreter.get_tensor(scores["index"]) - model(example)).max() < 1e-6


@tensorflow
@quiet
def test_clipping_is_built_in_where_it_is_asked_for():
    from fleetfed.models.builder import build

    assert not build(small(), batch=4).card.clips
    built = build(small(), batch=4, clip=True)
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
def test_wrong_arguments_and_sources_are_explained(tmp_path):
    from fleetfed.models.builder import build, build_from_source

    for options, message in (
        ({"name": "Big Model"}, "model name"),
        ({"name": "x" * 49}, "model name"),
        ({"batch": 0}, "batch must be between 1 and 4096, not 0"),
        ({"class_names": ["one"]}, "expected 3 class names, got 1"),
        ({"class_names": ["1", "2", "3"]}, "class 0 cannot be named '1', which is the index of another class"),
    ):
        with pytest.raises(ConfigError, match=message):
            build(small(), **options)
    for name in ("broken.keras", "broken.h5"):
        (tmp_path / name).write_bytes(b"not a model")
    (tmp_path / "mine.py").write_text("def fails():\n    return {}['data']\n\ndef forgets():\n    pass\n")
    small().export(tmp_path / "exported", verbose=False)
    for source, message in (
        (str(tmp_path / "missing.keras"), "does not exist"),
        (str(tmp_path / "broken.keras"), "corrupt.*save or copy it again"),
        (str(tmp_path / "broken.h5"), "cannot load"),
        ("nonsense", "must be a path"),
        (f"{tmp_path}/exported", "SavedModel.*save the model as .keras"),
        (f"{tmp_path}/mine.py:fails", "line 2 of .*mine.py: KeyError: 'data'"),
        (f"{tmp_path}/mine.py:forgets", "is a NoneType: expected a Keras model"),
        ("no_such_module:make", "No module named"),
        ("math:no_such_function", "has no function"),
        ("math:pi", "has no function"),
        ("os:getcwd", "expected a Keras model"),
        (f"{tmp_path}/missing.py:make", "does not exist"),
    ):
        with pytest.raises(ConfigError, match=message):
            build_from_source(source)


@tensorflow
@quiet
def test_the_module_builds_from_the_command_line(tmp_path, capsys):
    from fleetfed.models.builder.__main__ import main

    assert main([SOURCE, str(tmp_path), "--batch", "4", "--name", "tiny"]) == 0
    assert capsys.readouterr().out.split() == [str(tmp_path / "tiny.tflite"), str(tmp_path / "tiny.card")]
    assert main(["nonsense", str(tmp_path)]) == 2
    assert "error: model source" in capsys.readouterr().err


def test_without_tensorflow_the_message_says_what_to_install(monkeypatch):
    from fleetfed.models.builder import build_from_source

    monkeypatch.setitem(sys.modules, "tensorflow", None)
    with pytest.raises(ConfigError, match=r"pip install 'fleetfed\[model\]'"):
        build_from_source(SOURCE)
