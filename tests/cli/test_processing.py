"""Covers ``--processing``, which applies an application's preprocessing to files. Its code stays where it is."""

import io
import json

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, digits

from fleetfed.cli.app import run
from fleetfed.cli.join import parser, settings
from fleetfed.cli.options.servers import read_inputs
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import plugins


@pytest.fixture(autouse=True)
def raw(tmp_path, monkeypatch):
    """Digits in a unit that only the application knows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plugins, "_directories", [])
    monkeypatch.syspath_prepend(tmp_path / "unused")
    (tmp_path / "rooms").mkdir()
    for number in range(5):
        x, y = digits(30 * number, 30 * number + 30)
        np.savez(f"rooms/{number}.npz", x=500 - 100 * x, y=y)
    (tmp_path / "prepare.py").write_text("def scale(x, y):\n    return (500 - x) / 100, y\n")


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        f"model check {DIGITS_INT8} --data rooms",
        f"model build {DIGITS_INT8} --examples rooms/0.npz --rehearse --out built",
        f"simulate {DIGITS_INT8} rooms --rounds 1",
    ],
)
def test_command_reads_raw_files_only_with_the_function(command):
    assert run(command.split()) != 0
    assert run([*command.split(), "--processing", "prepare.py:scale"]) == 0


@pytest.mark.long
def test_statistics_describe_the_processed_values(capsys):
    assert run(["data", "describe", "rooms", "--processing", "prepare.py:scale", "--json"]) == 0
    assert max(json.loads(capsys.readouterr().out)["mean"]) < 1


@pytest.mark.slow
def test_quickstart_applies_the_function_again_when_it_resumes(tmp_path):
    assert run(["quickstart", str(DIGITS_INT8), "rooms", "--rounds", "1", "--processing", "prepare.py:scale"]) == 0
    x, y = digits(200, 260)
    np.savez("rooms/0.npz", x=500 - 100 * x, y=y)
    assert run(["quickstart", "--rounds", "1"]) == 0
    copies = [np.load(path)["x"] for path in tmp_path.glob("fleet/*/data.npz")]
    assert max(map(len, copies)) > 30
    assert max(copy.max() for copy in copies) == 1


def test_an_invitation_gets_the_processed_validation_set_and_no_code(tmp_path):
    files = read_inputs("digits", tmp_path / "rooms/0.npz", processing="prepare.py:scale")
    assert set(files) == {"model.tflite", "model.card", "validation.npz"}
    assert np.load(io.BytesIO(files["validation.npz"]))["x"].max() == 1
    assert not any(b"prepare" in content for content in files.values())


def test_join_gives_the_device_the_files_absolute_path(tmp_path):
    options = parser.make_parser().parse_args(["--processing", "prepare.py:scale"])
    changes = settings.parse_changes(options.set, data=None)
    assert changes == {"device": {"data": {"processing": f"{tmp_path}/prepare.py:scale"}}}


def test_a_device_finds_the_file_beside_its_settings(tmp_path, monkeypatch):
    config = DataConfig(path=tmp_path / "rooms/0.npz", processing="prepare.py:scale")
    monkeypatch.chdir("rooms")
    with pytest.raises(ConfigError, match=r"the file prepare\.py does not exist"):
        load(config)
    plugins.search_in(tmp_path)
    assert load(config).x.max() == 1
