"""`fleetfed keys policy`: show, change and sign the policy."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call, vault
from fleetfed_testing.small_models import write_model

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.trust_files import render_policy
from fleetfed.shared.control.operator_file import user_operator_file
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Mode


def test_policy_change_takes_effect_after_offline_signing(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    away = vault(keys)
    assert run(["keys", "policy", "show", "--keys", str(keys)]) == 0
    file, request = tmp_path / "policy.toml", tmp_path / "next.json"
    file.write_text(capsys.readouterr().out.replace("minimum_cohort = 5", "minimum_cohort = 20"))
    wrong = call(capsys, "keys", "policy", "set", file, "--key", away / "root-1.key", "--keys", keys)[1]
    assert "is not a `targets` key" in wrong["detail"]
    assert call(capsys, "keys", "policy", "set", file, "--keys", keys)[0] == 1
    code, answer = call(capsys, "keys", "policy", "set", f"cards={'12' * 32}", f"models={'cd' * 32}", "--keys", keys)
    assert (code, answer["active"], answer["missing"][0]["needs"]) == (1, False, 2)
    assert call(capsys, "keys", "status", "--keys", keys)[0] == 1, "somebody has to sign"
    assert call(capsys, "keys", "sign", "--export", request, "--keys", keys)[0] == 0
    for name in ("targets-1", "targets-2"):
        code, answer = call(capsys, "keys", "sign", "--file", request, "--key", away / f"{name}.key")
        assert code == 0
        assert "minimum_cohort = 20" in answer["policy"]
    code, answer = call(capsys, "keys", "sign", "--import", request, "--keys", keys)
    assert (code, answer["active"]) == (0, True)
    policy = Owners(keys / "trust").policy
    assert (policy.version, policy.modes, policy.cards) == (2, (Mode.SECURE,), (b"\x12" * 32,))
    assert policy.models == (b"\xcd" * 32,)
    # Devices enrolled from now on start with it.
    bundle = (keys / "identities" / "operator" / "trust" / "bundle.bin").read_bytes()
    assert render_policy(policy).encode() in bundle
    assert call(capsys, "keys", "status", "--keys", keys)[0] == 0


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("minimum_cohort = 0\n", "minimum_cohort"),
        ("minimum_cohorts = 2\n", "did you mean"),
        ('cards = ["xyz"]\n', "cards"),
        ("models = 3\n", "allow-model"),
        ("= 3", "policy.toml"),
    ],
)
def test_invalid_policy_file_is_a_config_error(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, told: str
) -> None:
    file = tmp_path / "policy.toml"
    file.write_text(text)
    code, answer = call(capsys, "keys", "policy", "set", file, "--keys", keys)
    assert (code, answer["error"]) == (2, "config")
    assert told in answer["detail"]


def test_unchanged_policy_is_not_signed_again(keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run(["keys", "policy", "show", "--keys", str(keys)])
    file = tmp_path / "policy.toml"
    file.write_text(capsys.readouterr().out)
    for same in (file, "same_work=true"):
        code, answer = call(capsys, "keys", "policy", "set", same, "--keys", keys)
        assert (code, answer["changed"], answer["policy"]) == (0, False, 1)


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ("same_works=false", "did you mean"),
        ("modes=open", "open"),
        ("version=7", "numbered automatically"),
        ("cards=1", "hex"),
    ],
)
def test_invalid_assignment_leaves_the_policy_unchanged(
    keys: Path, capsys: pytest.CaptureFixture[str], change: str, told: str
) -> None:
    code, answer = call(capsys, "keys", "policy", "set", "minimum_cohort=9", change, "--keys", keys)
    assert (code, told in answer["detail"]) == (2, True)
    assert Owners(keys / "trust").next_policy == Policy(version=1)


def test_allow_model_is_idempotent_and_warns_of_unlisted_first_model(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = write_model(tmp_path)
    for mentioned in (True, False):
        assert run(["keys", "policy", "allow-model", str(model), "--keys", str(keys)]) == 0
        assert ("does not list the fleet's first model" in capsys.readouterr().err) == mentioned
        policy = call(capsys, "keys", "policy", "show", "--keys", keys)[1]
        assert (policy["version"], policy["models"]) == (2, [hashlib.sha256(model.read_bytes()).hexdigest()])


def test_a_change_without_signatures_is_neither_shown_nor_published(
    keys: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    vault(keys)
    (keys / "operator.toml").write_text('identity = "identities/operator"\n[broker]\nhost = "127.0.0.1"\nport = 1\n')
    code, answer = call(
        capsys, "keys", "policy", "set", "minimum_cohort=20", "--config", keys / "operator.toml", "--keys", keys
    )
    assert (code, answer["published"]) == (1, False)
    assert run(["keys", "policy", "show", "--keys", str(keys)]) == 0
    printed = capsys.readouterr()
    assert "minimum_cohort = 5" in printed.out
    assert "waiting for signatures" in printed.err


def test_argument_that_is_neither_file_nor_assignment_is_rejected(
    keys: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, answer = call(capsys, "keys", "policy", "set", "same_work", "--keys", keys)
    assert (code, "Specify a policy file or NAME=VALUE" in answer["detail"]) == (2, True)


def test_the_users_configuration_for_another_fleet_is_not_used(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, other = user_operator_file(), str(tmp_path / "other")
    file.parent.mkdir()
    file.write_text(f'identity = "{keys}/identities/operator"\n[broker]\nhost = "localhost"\n')
    assert run(["keys", "init", "--fleet", "other", "--keys", other]) == 0
    change = ["keys", "policy", "set", "minimum_cohort=9", "--keys", other]
    assert run([*change, "--config", str(file)]) == 2
    assert run(change) == 0
    assert "the keys are for other, so the coordinator is not contacted" in capsys.readouterr().err
