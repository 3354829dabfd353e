"""The forms in which a model may be given."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.small_models import with_output

import fleetfed
from fleetfed.cli.model import command as model_commands
from fleetfed.models.assembly.built import assemble
from fleetfed.sdk.models import as_run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights


def test_seed_determines_the_initial_weights_of_a_built_in_model() -> None:
    assert as_run("digits", seed=2).model == as_run("digits", seed=2).model != as_run("digits", seed=3).model


def test_existing_run_or_file_keeps_its_weights_regardless_of_seed(tmp_path: Path) -> None:
    first = as_run("digits", seed=2)
    assert as_run(first, seed=3) is first
    path = first.save(tmp_path / "first.tflite")
    for given in (path, str(path)):
        again = as_run(given, seed=3)
        assert (again.model, again.card) == (first.model, first.card)


@pytest.mark.parametrize(
    ("model", "words"), [("digit", "digits"), ("nowhere.tflite", "nowhere"), (None, "got NoneType")]
)
def test_invalid_model_argument_raises_config_error(model: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        as_run(model)


def test_build_has_every_option_of_the_command() -> None:
    # The seed is for built-in models, which need no building.
    options = {each.name for each in model_commands.build.params} - {"source", "out", "seed", "as_json"}
    # Python takes the targets as an array instead of a file.
    options = options - {"data", "targets", "encoding", "decimal", "label_columns", "ignore", "processing"} | {"y"}
    assert options <= set(inspect.signature(fleetfed.build).parameters)


@pytest.mark.parametrize(("name", "converter"), [("a.onnx", "onnx2tf"), ("a.pt", "litert_torch")])
def test_other_framework_file_error_names_its_converter_and_guide(name: str, converter: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    with pytest.raises(ConfigError, match=f"{converter}.*docs/how-to/convert.md"):
        as_run(tmp_path / name)


def test_class_names_that_do_not_fit_into_a_card_are_rejected() -> None:
    names = [f"part {number}".ljust(100, "x") for number in range(2000)]
    built = imported(perceptron(2, 2000), objective="classification")
    weights = read_weights(built.data, built.card.table)
    with pytest.raises(ConfigError, match="class names take 200,000 bytes"):
        assemble(built.data, with_output(built.card, class_names=tuple(names)), weights, "float32")
