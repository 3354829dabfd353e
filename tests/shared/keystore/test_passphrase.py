"""Covers keys with a passphrase, from the key file to the `fleetfed keys` commands."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.command_line import call

from fleetfed.cli.app import run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.keystore.passphrase import FILE_ENV_VARIABLE
from fleetfed.shared.trust.keys import SigningKey

pytestmark = pytest.mark.slow


@pytest.fixture
def secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "passphrase"
    path.write_text("correct horse\n")
    monkeypatch.setenv(FILE_ENV_VARIABLE, str(path))
    return path


def test_an_encrypted_key_signs_only_with_its_passphrase(tmp_path: Path, secret: Path) -> None:
    seed, path, new = bytes(range(32)), tmp_path / "a.key", tmp_path / "new"
    key = SigningKey.from_seed(seed)
    key.save(path)
    new.write_text("battery staple")
    assert run(["keys", "passphrase", str(path), "--new-passphrase-file", str(new)]) == 0
    assert seed not in path.read_bytes()
    assert seed.hex() not in path.read_text()
    with pytest.raises(ConfigError, match="the passphrase is wrong"):
        SigningKey.load(path).sign(b"data")
    secret.write_text("battery staple\n")
    assert SigningKey.load(path).sign(b"data") == key.sign(b"data")
    path.write_text(path.read_text().replace(key.public.hex(), SigningKey.generate().public.hex()))
    with pytest.raises(ConfigError, match="does not match the public key"):
        SigningKey.load(path).sign(b"data")


def test_only_commands_that_sign_need_the_passphrase(
    tmp_path: Path, secret: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = tmp_path / "keys"
    init = "init", "--fleet", "demo", "--root-keys", "1/1", "--targets-keys", "1/1", "--passphrase"
    assert call(capsys, "keys", *init, "--keys", keys)[0] == 0
    assert call(capsys, "keys", "rotate", "root", "--passphrase", "--keys", keys)[1]["active"]
    offline = [keys / "authority.key", *(keys / "trust" / "offline").iterdir()]
    assert [path.read_text().split()[1] for path in offline] == ["passphrase"] * 4
    monkeypatch.delenv(FILE_ENV_VARIABLE)
    for command in ("crl", "list", "status"):
        assert call(capsys, "keys", command, "--keys", keys)[0] == 0
    registry = (keys / "members.json").read_bytes()
    issue = ["keys", "issue", "d-1", "--role", "device", "--site", "north", "--keys", str(keys)]
    for arguments in (issue, ["revoke", "operator", "--keys", str(keys)]):
        assert run(arguments) == 2
        assert FILE_ENV_VARIABLE in capsys.readouterr().err
        assert (keys / "members.json").read_bytes() == registry
    monkeypatch.setenv(FILE_ENV_VARIABLE, str(secret))
    assert run(issue) == 0


def test_keys_with_different_passphrases_sign_in_turn(
    tmp_path: Path, secret: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys, other = tmp_path / "keys", tmp_path / "other"
    other.write_text("battery staple")
    assert call(capsys, "keys", "init", "--fleet", "demo", "--targets-keys", "2/2", "--keys", keys)[0] == 0
    for path, file in zip(sorted(keys.glob("trust/offline/targets-*")), (other, secret), strict=True):
        assert call(capsys, "keys", "passphrase", path, "--new-passphrase-file", file)[0] == 0
    assert run(["keys", "policy", "set", "minimum_cohort=6", "--keys", str(keys)]) == 2
    assert "The change stays staged" in capsys.readouterr().err
    other.replace(secret)
    assert call(capsys, "keys", "sign", "--keys", keys)[1]["active"]
