"""`fleetfed broker`: output, exit codes, files."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.command_line import call

from fleetfed.broker.config import load_config
from fleetfed.cli.app import run


@pytest.mark.long
def test_render_writes_the_config_files_for_each_broker(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(["keys", "issue", "broker", "--role", "broker", "--host", "localhost", "--keys", str(keys)])
    run(["keys", "issue", "g-north", "--role", "gateway", "--site", "north", "--keys", str(keys)])
    capsys.readouterr()
    out = tmp_path / "out"
    identity = keys / "identities" / "broker"
    code, answer = call(capsys, "broker", "render", "--keys", keys, "--identity", identity, "--out", out)
    assert code == 0
    assert {Path(path).name for path in answer["files"]} == {"acl", "mosquitto.conf"}
    assert "user g-north" in (out / "acl").read_text()
    assert str(identity / "tls" / "crl.pem") in (out / "mosquitto.conf").read_text()
    code, answer = call(
        capsys, "broker", "render", "--keys", keys, "--identity", keys / "identities" / "operator", "--out", out
    )
    assert (code, answer["error"]) == (2, "config")
    files = [out / "definitions/1-topics.json", out / "definitions/2-access.json"]
    code, answer = call(capsys, "broker", "render", "--for", "rabbitmq", "--keys", keys, "--out", out)
    assert (code, answer["files"]) == (0, list(map(str, files)))
    assert all("g-north" in file.read_text() for file in files)
    code, answer = call(capsys, "broker", "render", "--keys", keys, "--out", out / "existing")
    assert (code, [path.name for path in (out / "existing").iterdir()]) == (0, ["acl"])
    aws = ("broker", "render", "--for", "aws-iot", "--keys", keys, "--out", out)
    assert call(capsys, *aws)[1]["error"] == "usage"
    assert (
        str(out / "devices-north.json") in call(capsys, *aws, "--arn", "arn:aws:iot:eu-west-1:123456789012")[1]["files"]
    )
    code, answer = call(
        capsys, "broker", "render", "--for", "rabbitmq", "--keys", keys, "--identity", keys, "--out", out
    )
    assert (code, answer["error"]) == (2, "usage")


@pytest.mark.long
def test_prefixes_appear_in_the_acl_and_both_config_files(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(["keys", "issue", "broker", "--role", "broker", "--host", "localhost", "--keys", str(keys)])
    run(["keys", "issue", "g-north", "--role", "gateway", "--site", "north", "--keys", str(keys)])
    capsys.readouterr()
    render = ("broker", "render", "--keys", keys, "--identity", keys / "identities" / "broker", "--out", tmp_path)
    init = ("coordinator", "init", "--config", tmp_path / "coordinator.toml")
    for command in (render, init):
        assert call(capsys, *command, "--topic-prefix", "lab/#")[1]["error"] == "config"
        assert call(capsys, *command, "--topic-prefix", "lab", "--client-id-prefix", "a-")[0] == 0
    assert " lab/ff1/" in (tmp_path / "acl").read_text()
    for name in ("coordinator.toml", "operator.toml"):
        table = tomllib.loads((tmp_path / name).read_text())["broker"]
        assert (table["topic_prefix"], table["client_id_prefix"]) == ("lab", "a-")
    assert "uses patterns" in call(capsys, *render)[1]["warnings"][0]
    assert call(capsys, *render, "--exact")[1]["warnings"] == []
    assert "pattern" not in (tmp_path / "acl").read_text()


def test_a_wrong_broker_file_is_a_configuration_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "broker.toml"
    config.write_text('prot = 1\nhost = "127.0.0.1"\n')
    assert run(["broker", "run", "--config", str(config)]) == 2
    assert "prot" in capsys.readouterr().err
    config.write_text('host = "127.0.0.1"\n')
    assert load_config(config).host == "127.0.0.1"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("", "either --keys or --inventory"),
        ("--keys k --inventory /dev/null", "either --keys or --inventory"),
        ("--keys k --config c --identity i", "either --config or --identity"),
        ("--keys k --for rabbitmq --any-device", "--any-device is not supported for rabbitmq"),
        ("--keys k --any-device --exact", "mutually exclusive"),
    ],
)
def test_conflicting_render_options_fail_and_write_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: str, words: str
) -> None:
    code, answer = call(capsys, "broker", "render", *options.split(), "--out", tmp_path / "out")
    assert (code, words in answer["detail"]) == (2, True)
    assert not (tmp_path / "out").exists()


def test_render_accepts_an_inventory_file_instead_of_keys(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    inventory = tmp_path / "inventory.toml"
    inventory.write_text('fleet = "demo"\ntopic_prefix = "lab"\n[sites]\nnorth = "g-north"\n')
    assert run(["broker", "render", "--inventory", str(inventory), "--out", str(tmp_path)]) == 0
    assert capsys.readouterr().out.splitlines() == [str(tmp_path / "acl")]
    assert "lab/ff1/demo/north" in (tmp_path / "acl").read_text()


def test_a_check_without_a_broker_fails_and_names_the_address(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config, port = tmp_path / "operator.toml", free_port()
    config.write_text(f'identity = "{keys}/identities/operator"\n[broker]\nhost = "127.0.0.1"\nport = {port}\n')
    code, answer = call(capsys, "broker", "check", "--config", config)
    assert (code, answer["ok"]) == (1, False)
    assert [(row["check"], row["result"]) for row in answer["brokers"][f"127.0.0.1:{port}"]] == [
        ("connection", "failed")
    ]
    assert run(["broker", "check", "--config", str(config)]) == 1
    assert "is unreachable" in capsys.readouterr().out
