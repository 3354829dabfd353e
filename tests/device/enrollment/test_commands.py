"""The commands `fleetfed-device enroll` and `fleetfed-device renew`."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
from fleetfed_testing.enrollment import EnrollmentHarness

from fleetfed.device.cli import main
from fleetfed.shared.trust.enrollment import REQUEST
from fleetfed.shared.trust.identity import Identity

URL = "https://localhost:1"


def _reject_to_change(path: Path, mode: int) -> None:
    raise PermissionError(errno.EPERM, "Operation not permitted", str(path))


def test_enroll_and_renew_work_offline_with_request_and_response_files(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from fleetfed.cli.enroll.commands import run_command

    directory, request, answer = enrollment.path / "d", enrollment.path / "d.request", enrollment.path / "d.answer"
    device = ["--identity", str(directory)]
    ask = ["enroll", *device, "--token", enrollment.token(), "--hardware", "SN-9", "--request", str(request)]
    with monkeypatch.context() as stick:
        # Files on a USB stick have no permissions to change.
        stick.setattr(Path, "chmod", _reject_to_change)
        assert main(ask) == 0
    assert run_command(["sign", str(request), "--out", str(answer), "--dir", str(enrollment.directory)]) == 0
    assert main(["enroll", *device, "--response", str(answer)]) == 0
    identity = Identity.load(directory)
    assert capsys.readouterr().out.splitlines()[-1].startswith(identity.certificate.id)
    assert main(["enroll", *device, "--response", str(answer)]) == 2
    assert "no pending request" in capsys.readouterr().err
    assert main(["renew", *device, "--request", str(request)]) == 0
    assert REQUEST.open(request.read_bytes()).body.purpose == "renew"
    # Signed offline in the past, it is too early, and gives the same certificate.
    assert run_command(["sign", str(request), "--out", str(answer), "--dir", str(enrollment.directory)]) == 0
    assert main(["renew", *device, "--response", str(answer)]) == 0
    assert Identity.load(directory).certificate == identity.certificate
    assert main(["renew", *device, "--force"]) == 2
    assert "--request" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "--token"),
        (["--token", "x"], "--url"),
        (["--token", "x", "--url", URL], "--ca"),
        (["--token", "x", "--url", URL, "--ca", "/nowhere", "--hardware", "h"], "OWNER.xxxxx"),
    ],
)
def test_enroll_with_missing_arguments_reports_them_and_creates_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], words: str
) -> None:
    assert main(["enroll", "--identity", str(tmp_path / "d"), *arguments]) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "d").exists()
