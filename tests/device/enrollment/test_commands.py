"""The commands that enroll and renew through files."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
from fleetfed_testing.enrollment import EnrollmentHarness

from fleetfed.cli.app import run
from fleetfed.device.cli import main
from fleetfed.shared.trust.enrollment import REQUEST_SEAL
from fleetfed.shared.trust.identity import Identity


def _reject_to_change(path: Path, mode: int) -> None:
    raise PermissionError(errno.EPERM, "Operation not permitted", str(path))


def test_enroll_and_renew_work_offline_with_request_and_response_files(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, request, answer = (
        enrollment.path / "device/identity",
        enrollment.path / "d.request",
        enrollment.path / "d.answer",
    )
    device = ["--identity", str(directory)]
    join = ["join", enrollment.invitation(), "--dir", str(enrollment.path)]
    with monkeypatch.context() as stick:
        # Files on a USB stick have no permissions to change.
        stick.setattr(Path, "chmod", _reject_to_change)
        assert run([*join, "--request", str(request)]) == 0
    assert run(["enroller", "sign", str(request), "--out", str(answer), "--dir", str(enrollment.directory)]) == 0
    assert run([*join, "--response", str(answer)]) == 0
    identity = Identity.load(directory)
    assert main(["renew", *device, "--response", str(answer)]) == 2
    assert "no pending request" in capsys.readouterr().err
    assert main(["renew", *device, "--request", str(request)]) == 0
    assert REQUEST_SEAL.open(request.read_bytes()).body.purpose == "renew"
    # Signed offline in the past, it is too early, and gives the same certificate.
    assert run(["enroller", "sign", str(request), "--out", str(answer), "--dir", str(enrollment.directory)]) == 0
    assert main(["renew", *device, "--response", str(answer)]) == 0
    assert Identity.load(directory).certificate == identity.certificate
    assert main(["renew", *device, "--force"]) == 2
    assert "--request" in capsys.readouterr().err


def test_rejected_request_file_gets_no_response_file(enrollment: EnrollmentHarness) -> None:
    request, answer = enrollment.path / "request", enrollment.path / "answer"
    request.write_bytes(bytes(10_000))
    assert run(["enroller", "sign", str(request), "--out", str(answer), "--dir", str(enrollment.directory)]) == 1
    assert not answer.exists()
