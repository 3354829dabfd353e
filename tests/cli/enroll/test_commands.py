"""`fleetfed-enroll` on the command line."""

from __future__ import annotations

import json
from typing import Any

import click
import pytest
from click.testing import CliRunner
from fleetfed_testing.command_line import commands
from fleetfed_testing.enrollment import NOW, EnrollmentHarness

from fleetfed.cli.enroll.commands import cli, run_command
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.device.enrollment.enroll import accept_answer

ALL = dict(commands(cli))
LEAVES = [path for path, command in ALL.items() if not isinstance(command, click.Group)]


def call(enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, Any]:
    code = run_command([*map(str, arguments), "--json", "--dir", str(enrollment.directory)])
    return code, json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("path", ALL, ids=lambda path: " ".join(path) or "fleetfed-enroll")
def test_help_has_an_example_and_its_options_exist(path: tuple[str, ...]) -> None:
    result = CliRunner().invoke(cli, [*path, "--help"])
    assert result.exit_code == 0
    _, found, example = result.output.partition("Example:\n")
    assert found
    assert " ".join(("fleetfed-enroll", *path)) in example
    options = {name for parameter in ALL[path].params for name in (*parameter.opts, *parameter.secondary_opts)}
    if path in LEAVES:
        assert ("--json" in options) == (path[-1] != "run")
        for line in example.splitlines():
            assert {word for word in line.split() if word.startswith("--")} <= options


def test_tokens_are_created_listed_and_revoked(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    code, answer = call(
        enrollment, capsys, "token", "create", "--owner", "ward-3", "--site", "north", "--count", 3, "--expires", "12h"
    )
    assert code == 0
    texts = [row["token"] for row in answer["tokens"]]
    assert len(set(texts)) == 3
    enrollment.enroll("d1", token=texts[0])
    assert call(enrollment, capsys, "token", "revoke", answer["tokens"][1]["label"])[0] == 0
    _, listed = call(enrollment, capsys, "token", "list")
    assert sorted(row["state"] for row in listed["tokens"]) == ["open", "revoked", "used"]
    assert not any(text in json.dumps(listed) for text in texts)
    _, still = call(enrollment, capsys, "token", "list", "--open")
    assert len(still["tokens"]) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        ("token", "create", "--owner", "w", "--site", "_"),
        ("token", "create", "--owner", "w", "--site", "north", "--expires", "1y"),
        ("token", "create", "--owner", "w", "--site", "north", "--id", "g-north"),
        ("token", "create", "--owner", "w", "--site", "north", "--id", "d-1", "--count", 2),
        ("token", "revoke", "nobody"),
        ("revoke", "d-nobody"),
        ("revoke", "9" * 30),
        ("revoke",),
        ("files",),
        ("publish",),
    ],
)
def test_invalid_arguments_exit_2_with_a_message_and_no_changes(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], arguments: tuple[object, ...]
) -> None:
    before = enrollment.snapshot()
    code, answer = call(enrollment, capsys, *arguments)
    assert code == 2
    assert answer["detail"]
    assert enrollment.snapshot() == before


def test_revoke_command_updates_all_revocation_lists(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    enrollment.keyring.revoke(["g-north"], now=NOW)
    enrollment.keyring.issue([NewMember(id="g-next", role=MemberRole.GATEWAY, site="north")], now=NOW)
    assert call(enrollment, capsys, "import", "--keys", enrollment.keyring.directory)[0] == 0
    settings = enrollment.directory / "enroll.toml"
    settings.write_text(settings.read_text() + '\n[broker]\nout = "broker"\n')
    first, second = enrollment.enroll("d1").certificate, enrollment.enroll("d2").certificate
    code, answer = call(enrollment, capsys, "revoke", first.id)
    assert (code, answer["revoked"], answer["delivered"]) == (1, [first.id], False)
    current = enrollment.directory / "broker" / "current"
    acl = (current / "acl").read_text()
    assert f"user {first.id}\ntopic deny ff1/demo/#" in acl
    assert second.id not in acl
    signed = (current / "revocations.bin").read_bytes()
    assert (
        signed == enrollment.enroller.revocations() == (enrollment.directory / "state" / "revocations.bin").read_bytes()
    )
    verifier = enrollment.verifier()
    verifier.restore(signed, now=NOW)
    (gateway,) = (member for member in enrollment.keyring.members if member.id == "g-north")
    assert verifier.revocations.serials == (gateway.serial, first.serial)
    code, answer = call(enrollment, capsys, "list", "--owner", "ward-3")
    assert {row["id"]: bool(row["revoked"]) for row in answer["devices"]} == {first.id: True, second.id: False}


def test_revocation_is_saved_even_if_broker_files_cannot_be_written(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = enrollment.directory / "enroll.toml"
    settings.write_text(settings.read_text() + '\n[broker]\nout = "broker"\n')
    (enrollment.directory / "authority" / "crl-site.pem").unlink()
    device = enrollment.enroll("d1").certificate.id
    code, answer = call(enrollment, capsys, "revoke", device)
    assert code == 2
    assert "run `fleetfed-enroll import" in answer["detail"]
    assert (enrollment.directory / "state" / "revocations.bin").read_bytes() == enrollment.enroller.revocations()


def test_publish_file_option_overrides_config_from_the_environment(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLEETFED_CONFIG", str(enrollment.path / "operator.toml"))
    code, _ = call(enrollment, capsys, "publish", "--file", enrollment.path / "bundle.bin")
    assert code == 0
    assert (enrollment.path / "bundle.bin").exists()


def test_rejected_request_file_writes_no_response_file(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    request = enrollment.path / "r"
    request.write_bytes(bytes(10_000))
    code, _ = call(enrollment, capsys, "sign", request, "--out", enrollment.path / "a")
    assert code == 1
    assert not (enrollment.path / "a").exists()


def test_init_can_be_retried_after_a_wrong_keys_path(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = [
        "init",
        "--identity",
        str(enrollment.keyring.identity_directory("enroller")),
        "--dir",
        str(enrollment.path / "new"),
    ]
    assert run_command([*arguments, "--keys", str(enrollment.path / "typo")]) == 2
    assert run_command([*arguments, "--keys", str(enrollment.keyring.directory)]) == 0


def test_init_never_overwrites_existing_config_or_keys(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    key = (enrollment.directory / "state" / "ca.key").read_bytes()
    for left in ("enroll.toml", "ca.key"):
        code, answer = call(enrollment, capsys, "init", "--identity", enrollment.keyring.identity_directory("enroller"))
        assert code == 2
        assert f"{left} already exists, and keys are never overwritten" in answer["detail"]
        # Brokers know every enrolled device by this key, also if somebody has lost the settings.
        (enrollment.directory / "enroll.toml").unlink(missing_ok=True)
    assert (enrollment.directory / "state" / "ca.key").read_bytes() == key
    assert (enrollment.directory / "identity" / "signing.key").stat().st_mode & 0o077 == 0
    assert (enrollment.directory / "state" / "ca.key").stat().st_mode & 0o077 == 0


def printed(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], *arguments: object, code: int = 0
) -> str:
    """Run a command that must exit with ``code``; return its standard output."""
    assert run_command([*map(str, arguments), "--dir", str(enrollment.directory)]) == code
    return capsys.readouterr().out


def test_a_printed_token_enrolls_a_device_through_files(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    create = ("token", "create", "--owner", "ward-3", "--site", "north")
    request, response = enrollment.path / "request", enrollment.path / "response"
    (token,) = printed(enrollment, capsys, *create, "--id", "d-1", "--spent", "all").splitlines()
    request.write_bytes(enrollment.request("d1", token))
    assert "for d-1 (owner ward-3, site north)" in printed(enrollment, capsys, "sign", request, "--out", response)
    assert accept_answer(enrollment.path / "d1", response.read_bytes()).certificate.id == "d-1"
    assert {"d-1", "all"} <= set(printed(enrollment, capsys, "list").split())
    assert "no devices" in printed(enrollment, capsys, "list", "--site", "south")

    (token,) = printed(enrollment, capsys, *create, "--spent", 40).splitlines()
    request.write_bytes(enrollment.request("d2", token))
    assert call(enrollment, capsys, "sign", request, "--out", response)[1]["spent"] == 40
    assert call(enrollment, capsys, *create, "--spent", "many")[0] == 2


def test_the_table_of_tokens_shows_a_revocation(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    secret = enrollment.token()
    (token,) = enrollment.enroller.tokens()
    assert printed(enrollment, capsys, "token", "revoke", token.label) == f"{token.label} was revoked\n"
    table = printed(enrollment, capsys, "token", "list")
    assert {token.label, "revoked"} <= set(table.split())
    assert secret not in table


def test_revoke_reports_whether_broker_files_were_updated(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    device = enrollment.enroll("d1").certificate.id
    text = printed(enrollment, capsys, "revoke", device, code=1)
    assert f"Revoked {device} (owner ward-3)." in text
    assert "The list was not sent" in text
    assert "No [broker] table" in text

    out = enrollment.path / "out"
    files = call(enrollment, capsys, "files", "--out", out)[1]["files"]
    assert printed(enrollment, capsys, "files", "--out", out).splitlines() == files
    assert f"user {device}\ntopic deny" in (out / "current" / "acl").read_text()

    settings = enrollment.directory / "enroll.toml"
    settings.write_text(settings.read_text() + '\n[broker]\nout = "broker"\n')
    assert "acl, ca.pem and crl.pem are up to date" in printed(enrollment, capsys, "revoke", code=1)


def test_no_token_is_revoked_if_one_label_is_unknown(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    enrollment.token()
    before = enrollment.enroller.tokens()
    assert call(enrollment, capsys, "token", "revoke", before[0].label, "nobody")[0] == 2
    assert enrollment.enroller.tokens() == before
