"""Covers enrollment with a TPM through the real commands, with two instances of swtpm."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from fleetfed_testing.enrollment import EnrollmentHarness
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import wait_until

from fleetfed.cli.enroll.commands import run_command
from fleetfed.device.cli import main
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import signature_is_good

pytestmark = [pytest.mark.slow, pytest.mark.needs("swtpm_setup", "tpm2_unseal")]


@pytest.fixture(scope="module")
def factory() -> Iterator[Path]:
    """A short path with the sockets of the TPMs ``own`` and ``other``, and their manufacturer's ``issuer.pem``."""
    with ExitStack() as stack:
        path = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (path / "ca.conf").write_text(
            f"statedir = {path}\nsigningkey = {path}/key.pem\nissuercert = {path}/issuer.pem\n"
            f"certserial = {path}/serial\n"
        )
        (path / "setup.conf").write_text(
            f"create_certs_tool = {require('swtpm_localca')}\ncreate_certs_tool_config = {path}/ca.conf\n"
            "create_certs_tool_options = /dev/null\n"
        )
        for state in (path / "own", path / "other"):
            state.mkdir()
            setup = f"swtpm_setup --tpm2 --tpmstate {state} --config {path}/setup.conf --create-ek-cert"
            subprocess.run(setup.split(), check=True, capture_output=True)
            serve = (
                f"swtpm socket --tpm2 --tpmstate dir={state} --server type=unixio,path={state}.sock "
                f"--ctrl type=unixio,path={state}.sock.ctrl --flags startup-clear"
            )
            stack.callback(stack.enter_context(subprocess.Popen(serve.split(), stderr=subprocess.DEVNULL)).terminate)
            for suffix in (".sock", ".sock.ctrl"):
                wait_until(Path(f"{state}{suffix}").exists)
        yield path


@pytest.fixture
def use(factory: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    return lambda name: monkeypatch.setenv("TPM2TOOLS_TCTI", f"swtpm:path={factory / name}.sock")


def enroll(enrollment: EnrollmentHarness, token: str, *options: str) -> int:
    """Enroll the device ``d`` through files; return the exit code of the first step that fails."""
    request, answer = str(enrollment.path / "request"), str(enrollment.path / "answer")
    device = "enroll", "--identity", str(enrollment.path / "d"), "--hardware", "SN-1"
    return (
        main([*device, "--token", token, "--request", request, *options])
        or run_command(["sign", request, "--out", answer, "--dir", str(enrollment.directory)])
        or main([*device, "--response", answer])
    )


def test_token_and_key_work_only_with_their_own_tpm(
    enrollment: EnrollmentHarness, factory: Path, use: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    use("own")
    assert main(["tpm"]) == 0
    (enrollment.path / "d.tpm").write_text(capsys.readouterr().out)
    use("none")
    create = f"token create --owner ward-3 --site north --dir {enrollment.directory} --tpm {enrollment.path}/d.tpm"
    assert run_command([*create.split(), "--tpm-ca", str(enrollment.ca)]) == 2
    assert "no CA in" in capsys.readouterr().err
    assert not enrollment.enroller.tokens()
    assert run_command([*create.split(), "--tpm-ca", str(factory / "issuer.pem")]) == 0
    token = capsys.readouterr().out
    use("other")
    assert enroll(enrollment, token) == 2
    assert "tpm2_activatecredential" in capsys.readouterr().err
    use("own")
    assert enroll(enrollment, token) == 0
    identity = Identity.load(enrollment.path / "d")
    assert signature_is_good(identity.certificate.public_key, b"data", identity.key.sign(b"data"))
    use("other")
    with pytest.raises(ConfigError, match="tpm2_load"):
        Identity.load(enrollment.path / "d").key.sign(b"data")


def test_a_sealed_key_stays_sealed_after_a_renewal(enrollment: EnrollmentHarness, use: Callable[[str], None]) -> None:
    use("own")
    assert enroll(enrollment, enrollment.token(), "--tpm") == 0
    request, answer = str(enrollment.path / "request"), str(enrollment.path / "answer")
    renew = "renew", "--identity", str(enrollment.path / "d")
    assert main([*renew, "--request", request]) == 0
    assert run_command(["sign", request, "--out", answer, "--dir", str(enrollment.directory)]) == 0
    assert main([*renew, "--response", answer]) == 0
    assert (enrollment.path / "d" / "signing.key").read_text().split()[1] == "tpm"
