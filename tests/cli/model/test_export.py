import asyncio
import hashlib
import json

import numpy as np
import pytest
from fleetfed_testing import pumps
from fleetfed_testing.local_fleet import running

from fleetfed.cli.app import run
from fleetfed.sdk.data.datasets import digits
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.wire.messages import Command


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(["model", "build", "digits", "--json"]) == 0
    digits().take(np.arange(100)).save(tmp_path / "examples.npz")
    return tmp_path


def export(options):
    return run(["model", "export", "models/digits.tflite", "--out", *options.split()])


def test_built_in_detector_is_not_exported_because_its_file_detects_nothing(tmp_path, capsys):
    assert run(["model", "export", str(pumps.model().save(tmp_path)), "--out", str(tmp_path / "out.tflite")]) == 1
    assert "has no model to export" in " ".join(capsys.readouterr().err.split())
    assert not (tmp_path / "out.tflite").exists()


def test_a_local_file_is_exported_with_its_card_and_measured(directory, capsys):
    capsys.readouterr()
    assert export("small.tflite --data examples.npz --json") == 0
    said = json.loads(capsys.readouterr().out)
    card = ModelCard.decode((directory / "small.card").read_bytes())
    assert card.signatures == INFERENCE_SIGNATURES
    assert said["bytes"] == (directory / "small.tflite").stat().st_size == card.file_bytes
    (measured,) = said["compared"]
    assert measured["metric"] == "accuracy"
    assert 0 <= measured["value"] <= 0.5


@pytest.mark.slow
@pytest.mark.smoke
async def test_the_current_release_is_exported_unless_a_version_is_named(tmp_path, capsys):
    # The file is larger than one response of the coordinator.
    async with running(tmp_path / "fleet", devices=2, cohort=2, width=4000) as fleet:
        await fleet.ask(Command.RELEASE_HOLD)
        await fleet.begin(2)
        await fleet.finished(2)
        hashes = {row["version"]: row["sha256"] for row in (await fleet.ask(Command.MODEL_LIST))["versions"]}
        command = ["model", "export", "--trainable", "--json", "--config", str(fleet.directory.path / "operator.toml")]
        for version, options in {1: [], 2: ["--version", "2"], 3: ["--latest"]}.items():
            out = tmp_path / f"{version}.tflite"
            assert await asyncio.to_thread(run, [*command, "--out", str(out), *options]) == 0
            assert json.loads(capsys.readouterr().out)["version"] == version
            assert hashlib.sha256(out.read_bytes()).hexdigest() == hashes[version]
        assert await asyncio.to_thread(run, [*command, "--out", str(tmp_path / "9.tflite"), "--version", "9"]) == 5


def test_the_trainable_file_is_copied_byte_for_byte(directory):
    assert export("copy.tflite --trainable") == 0
    for end in ("tflite", "card"):
        assert (directory / f"copy.{end}").read_bytes() == (directory / "models" / f"digits.{end}").read_bytes()


@pytest.mark.long
def test_export_with_after_option_writes_a_small_matching_patch(directory, capsys):
    assert export("first.tflite") == 0
    model, card = (
        directory / "models" / "digits.tflite",
        ModelCard.decode((directory / "models/digits.card").read_bytes()),
    )
    data = bytearray(model.read_bytes())
    steps = np.random.default_rng(1).normal(scale=0.01, size=card.parameters).astype(np.float32)
    write_weights(data, card.table, read_weights(data, card.table) + steps)
    model.write_bytes(data)
    assert export("exact.tflite") == 0
    capsys.readouterr()
    assert export("second.tflite --after first.tflite --data examples.npz --json") == 0
    said = json.loads(capsys.readouterr().out)
    assert [row["weights"] for row in said["compared"]] == ["float32", "rounded"]
    first, second, exact = ((directory / f"{name}.tflite").read_bytes() for name in ("first", "second", "exact"))
    patch, small = (directory / "second.patch").read_bytes(), ModelCard.decode((directory / "second.card").read_bytes())
    assert said["patch_bytes"] == len(patch) < len(second) / 4
    assert apply_patch(first, small.table, patch) == second
    assert np.abs(read_weights(second, small.table) - read_weights(exact, small.table)).max() < 0.001
    assert export("third.tflite --after models/digits.tflite") == 2
    assert "not an earlier export of this model" in capsys.readouterr().err


@pytest.mark.long
def test_export_of_weights_only_model_fails_and_suggests_trainable(directory, capsys):
    np.savez("weights.npz", kernel=np.ones((4, 3), np.float32))
    assert run(["model", "build", "weights.npz", "--name", "prices"]) == 0
    assert run(["model", "export", "models/prices.safetensors", "--out", "prices.tflite"]) == 2
    assert "--trainable" in capsys.readouterr().err


def test_export_does_not_overwrite_existing_files(directory, capsys):
    (directory / "small.card").write_text("mine")
    assert export("small.tflite") == 1
    assert "small.card already exists" in capsys.readouterr().err
    assert not (directory / "small.tflite").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--int8", "needs --data"),
        ("--int8 --data examples.npz --trainable", "are mutually exclusive"),
        ("--latest", "are mutually exclusive"),
        ("--keras net.keras", "--out must end in .keras"),
    ],
)
def test_invalid_export_options_are_rejected(directory, capsys, options, message):
    assert export(f"new.tflite {options}") == 2
    assert message in capsys.readouterr().err
    assert not (directory / "new.tflite").exists()
