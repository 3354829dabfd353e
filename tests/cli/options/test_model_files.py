import hashlib
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.command_line import call, run_module
from fleetfed_testing.deployed import DIGITS_INT8, digits, perceptron, run_as_application, with_custom_operator
from fleetfed_testing.documents import ROOT, Reader, steps
from fleetfed_testing.local_fleet import running
from fleetfed_testing.pumps import describe

import fleetfed
from fleetfed.cli import exits
from fleetfed.cli.app import run
from fleetfed.cli.options import model_files
from fleetfed.cli.options.servers import read_inputs
from fleetfed.models.export.graph import encode
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import Command as Control


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(DIGITS_INT8, "deployed.tflite")


@pytest.mark.long
def test_model_is_built_exported_and_given_another_class_with_its_description(capsys) -> None:
    names = [f"--class-name=d{each}" for each in range(10)]
    code, said = call(capsys, "model", "build", "deployed.tflite", "--input-unit", "ink", *names)
    assert (code, said["classes"]) == (0, 10)
    assert "weights in 3 layers learn" in said["notes"][0]
    assert call(capsys, "model", "export", said["model"], "--trainable", "--out", "current.tflite")[0] == 0
    code, said = call(capsys, "model", "build", "current.tflite", "--add-classes", 1, "--name", "more")
    card = ModelCard.decode(Path(said["card"]).read_bytes())
    assert (card.classes, card.inputs[0].unit) == (11, "ink")
    assert card.inputs[0].range == pytest.approx((0, 1))

    before = Path("models/more.tflite").read_bytes()
    assert call(capsys, "model", "build", "models/more.tflite", "--out", "copy")[0] == 0
    assert Path("copy/more.tflite").read_bytes() == before
    assert (
        "is trainable already" in call(capsys, "model", "build", "models/more.tflite", "--name", "other")[1]["detail"]
    )
    Path("models/more.card").unlink()
    assert "its .card file is missing" in call(capsys, "model", "build", "models/more.tflite")[1]["detail"]


@pytest.mark.long
def test_build_and_init_warn_about_a_detector_until_devices_standardize_its_input(capsys) -> None:
    Path("detector.tflite").write_bytes(encode(perceptron(6, 6).model))
    for options, expected in (([], True), (["--standardize=device"], False)):
        assert run(["model", "build", "detector.tflite", *options]) == 0
        assert ("takes raw values" in capsys.readouterr().err) == expected
        read_inputs("models/detector.tflite", None)
        assert ("takes raw values" in capsys.readouterr().err) == expected


@pytest.mark.long
def test_build_never_overwrites_the_original(capsys) -> None:
    code, said = call(capsys, "model", "build", "deployed.tflite", "--out", ".")
    assert (code, "would overwrite deployed.tflite" in said["detail"]) == (2, True)
    assert Path("deployed.tflite").read_bytes() == DIGITS_INT8.read_bytes()


def test_simulate_never_overwrites_the_original(capsys) -> None:
    np.savez("data.npz", x=np.zeros((40, 8, 8, 1), np.float32), y=np.arange(40) % 10)
    assert run(["simulate", "deployed.tflite", "data.npz", "--rounds", "1", "--out", "deployed.tflite"]) == 2
    assert "would overwrite deployed.tflite" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize(("name", "out"), [("deployed.tflite", "new/trained.tflite"), ("impulse.lite", "trained.lite")])
def test_simulate_writes_an_ordinary_file_in_its_own_form(capsys, name: str, out: str) -> None:
    x, y = digits(600, 900)
    np.savez("data.npz", x=x, y=y)
    original = DIGITS_INT8.read_bytes()
    Path(name).write_bytes(original)
    code, said = call(capsys, "simulate", name, "data.npz", "--rounds", 1, "--devices", 2, "--out", out)
    trained = Path(out).read_bytes()
    assert (code, said["sha256"]) == (0, hashlib.sha256(trained).hexdigest())
    assert len(trained) == len(original)
    assert trained != original
    assert np.mean(run_as_application(trained, x).argmax(1) == y) > 0.85
    assert not Path(out).with_suffix(".card").exists()


@pytest.mark.long
def test_simulate_writes_a_trainable_file_if_it_is_given_one() -> None:
    x, y = digits(600, 900)
    np.savez("data.npz", x=x, y=y)
    assert run(["model", "build", "deployed.tflite", "--out", "models"]) == 0
    assert run(["simulate", "models/deployed.tflite", "data.npz", "--rounds=1", "--devices=2", "--out=t.tflite"]) == 0
    ModelCard.decode(Path("t.card").read_bytes()).check_file(Path("t.tflite").read_bytes())
    assert run(["model", "export", "t.tflite", "--into", "deployed.tflite", "--out", "new.tflite"]) == 0


@pytest.mark.long
def test_simulate_writes_no_ordinary_file_next_to_an_old_card(capsys) -> None:
    x, y = digits(600, 700)
    np.savez("data.npz", x=x, y=y)
    Path("t.card").write_bytes(b"old")
    assert run(["simulate", "deployed.tflite", "data.npz", "--rounds=1", "--devices=2", "--out=t.tflite"]) == 2
    assert "t.card exists" in capsys.readouterr().err
    assert not Path("t.tflite").exists()


@pytest.mark.long
def test_lite_file_can_still_be_imported_after_a_build_next_to_it() -> None:
    shutil.copy(DIGITS_INT8, "impulse.lite")
    assert run(["model", "build", "impulse.lite", "--out", "."]) == 0
    assert Path("impulse.card").exists()
    assert run(["model", "build", "impulse.lite", "--last-layers", "1", "--out", "models"]) == 0


@pytest.mark.long
def test_saving_a_run_never_overwrites_the_original() -> None:
    imported = fleetfed.build("deployed.tflite")
    with pytest.raises(ConfigError, match="would overwrite deployed"):
        imported.save("deployed.tflite")
    assert Path("deployed.tflite").read_bytes() == DIGITS_INT8.read_bytes()
    assert imported.save(imported.save("other.tflite")).read_bytes() == imported.model


@pytest.mark.long
def test_check_lists_the_problem_of_an_ordinary_file(capsys) -> None:
    Path("detector.tflite").write_bytes(encode(with_custom_operator(perceptron(6, 4), "Decode").model))
    code, said = call(capsys, "model", "check", "detector.tflite")
    assert (code, "Decode" in said["problems"][0]["what"]) == (2, True)
    code, said = call(capsys, "model", "check", "detector.tflite", "--output-tensor", 3)
    assert (code, said["objective"], said["trained"]) == (0, "regression", 28)


def test_options_for_the_other_kind_of_model_are_rejected(capsys) -> None:
    assert "applies only to Keras" in call(capsys, "model", "build", "deployed.tflite", "--loss", "mse")[1]["detail"]
    assert run(["model", "build", "net.keras", "--last-layers", "1"]) == 2
    assert "apply only to a .tflite file" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="`classes` applies only to a"):
        fleetfed.build("net.keras", classes=3)


@pytest.mark.long
def test_python_api_imports_a_file_and_warns_with_advice_on_its_options() -> None:
    with pytest.warns(UserWarning, match=r"(?s)deployed.tflite was imported.*--rehearse"):
        fleetfed.build("deployed.tflite", examples=digits(0, 64)[0])


@pytest.mark.long
def test_validation_set_shows_that_a_first_model_without_a_softmax_is_a_classifier() -> None:
    Path("logits.tflite").write_bytes(encode(perceptron(6, 4).model))
    np.savez("validation.npz", x=np.zeros((8, 6), np.float32), y=np.arange(8) % 4)
    files = read_inputs("logits.tflite", Path("validation.npz"))
    assert ModelCard.decode(files["model.card"]).classes == 4


@pytest.mark.slow
def test_simulate_and_init_import_an_ordinary_file(capsys) -> None:
    x, y = digits(600, 900)
    np.savez("data.npz", x=x, y=y)
    assert run(["simulate", "deployed.tflite", "data.npz", "--rounds", "1", "--devices", "2", "--out", "t.tflite"]) == 0
    assert "Note:" not in capsys.readouterr().err
    assert run(["init", "acme", "--hub", "localhost", "--model", "deployed.tflite"]) == 0
    assert "Note: Devices rehearse blends" in capsys.readouterr().err


@pytest.mark.long
def test_check_and_build_begin_with_their_verdict_and_share_no_note(capsys) -> None:
    assert run(["model", "check", "deployed.tflite"]) == 0
    checked = capsys.readouterr()
    assert run(["model", "build", "deployed.tflite", "--out", "models"]) == 0
    built = capsys.readouterr()
    assert checked.out.startswith("The model can be built.\n")
    assert built.out.startswith("Model deployed is built.\n")
    assert "Verified" in checked.out
    assert "Note:" not in checked.out + checked.err
    assert "--rehearse" in built.err
    assert "Verified" not in built.err
    assert "Edge TPU" not in checked.out + built.err


@pytest.mark.slow
async def test_file_that_one_command_allows_is_accepted_when_others_publish_it(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", devices=2, cohort=2) as fleet:
        operator = "--config", fleet.directory.operator
        assert "policy" in await run_module(
            "cli", "model", "publish", "deployed.tflite", *operator, code=exits.REJECTED
        )
        keys = "--keys", fleet.directory.path / "keys"
        await run_module("cli", "keys", "policy", "allow-model", "deployed.tflite", *keys, *operator)
        await run_module("cli", "model", "publish", "deployed.tflite", *operator)
        assert (await fleet.ask(Control.MODEL_SHOW))["name"] == "deployed"
        await run_module("cli", "task", "add", "second", "--model", "deployed.tflite", *operator)


@pytest.mark.slow
@pytest.mark.smoke
def test_tutorial_improves_the_deployed_file(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    Path("deployed.tflite").unlink()
    with Reader(tmp_path) as reader:
        tutorial = steps(ROOT / "docs/tutorials/deployed-model.md", last="## Train on a real device")
        printed = "".join(reader.follow(step) for step in tutorial)
    before, after = (int(each) / 397 for each in re.findall(r"(\d+) of 397 correct", printed))
    assert before < 0.55
    assert after > 0.66


@pytest.mark.parametrize("is_built_in", [True, False])
def test_model_is_the_same_file_in_every_command_and_in_python(is_built_in: bool, tmp_path: Path) -> None:
    name = "digits" if is_built_in else str(describe(tmp_path, "detector"))
    assert run(["model", "build", name, "--out", "built"]) == 0
    (built,) = Path("built").glob("*.tflite")
    with model_files.imported(Path(name)) as path:
        assert path.read_bytes() == built.read_bytes() == read_inputs(name, None)["model.tflite"]
    assert built.read_bytes() == fleetfed.build(name).model


@pytest.mark.parametrize("command", ["model publish", "keys init --fleet lab --model", "task add second --model"])
def test_function_is_rejected_where_the_policy_must_allow_the_same_file(command: str, capsys) -> None:
    Path("net.py:net").touch()
    assert run([*command.split(), "net.py:net"]) == 2
    assert "Run `fleetfed model build net.py:net`" in capsys.readouterr().err
    assert not Path("keys").exists()


@pytest.mark.parametrize(
    "command", ["model build {}", "model check {}", "model publish {}", "simulate {} digits", "quickstart {} digits"]
)
def test_unknown_model_name_gets_the_same_error_from_every_command(command: str, capsys) -> None:
    assert run(command.format("digit").split()) == 2
    assert "digit is not a model. Pass a .tflite or .keras file" in capsys.readouterr().err


def test_built_in_model_is_checked_but_takes_no_options(capsys) -> None:
    assert call(capsys, "model", "check", "digits")[1]["problems"] == []
    assert "takes no options. Omit name" in call(capsys, "model", "build", "digits", "--name", "other")[1]["detail"]
