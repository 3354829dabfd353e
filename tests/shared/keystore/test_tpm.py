"""Covers enrollment with a TPM through the real commands, with two instances of swtpm."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import wait_until

from fleetfed.device.cli import main
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import is_valid_signature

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


def test_token_and_key_work_only_with_their_own_tpm(
    hub: JoinedHub, factory: Path, use: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    use("own")
    assert main(["tpm"]) == 0
    Path("d.tpm").write_text(capsys.readouterr().out)
    use("none")
    assert "no CA in" in hub.fails("invite device --tpm-identity d.tpm --tpm-ca keys/tls/infra.crt")
    assert not hub.enroller.tokens()
    invitation = hub.invite(f"--tpm-identity d.tpm --tpm-ca {factory}/issuer.pem")
    use("other")
    assert "tpm2_activatecredential" in hub.fails(f"join {invitation} --dir d")
    use("own")
    hub.run(f"join {invitation} --dir d")
    identity = Identity.load(Path("d/device/identity"))
    assert is_valid_signature(identity.certificate.public_key, b"data", identity.key.sign(b"data"))
    use("other")
    with pytest.raises(ConfigError, match="tpm2_load"):
        Identity.load(Path("d/device/identity")).key.sign(b"data")


def test_a_sealed_key_stays_sealed_after_a_renewal(hub: JoinedHub, use: Callable[[str], None]) -> None:
    use("own")
    hub.run(f"join {hub.invite('--id d-1')} --dir d --tpm")
    hub.run("invite gateway --site south")
    hub.run("move d-1 --site south", 1)
    assert main(["renew", "--identity", "d/device/identity", "--force"]) == 0
    assert Identity.load(Path("d/device/identity")).certificate.site == "south"
    assert Path("d/device/identity/signing.key").read_text().split()[1] == "tpm"
