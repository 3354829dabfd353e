from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import plan_for

from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import codec
from tests.device.command import install_model, run

FORBIDDEN = (
    "tensorflow",
    "keras",
    "sqlalchemy",
    "click",
    "rich",
    "cryptography",
    "fleetfed.cloud_coordinator",
    "fleetfed.sdk",
    "fleetfed.gateway",
    "fleetfed.broker",
    "fleetfed.shared.monitoring.server",
    "prometheus_client",
    "http.server",
    "socketserver",
    "tomlkit",
)
"""What no running device needs."""
NOT_IN_PLAIN_ROUNDS = (
    "difflib",
    "fleetfed.device.check",
    "fleetfed.device.enrollment.enroll",
    "fleetfed.device.enrollment.csr",
    "fleetfed.shared.privacy",
    "fleetfed.shared.secure",
    "fleetfed.shared.wire.enrollment",
)
"""What a device does not need for plain rounds, with an identity that was issued to it."""


@pytest.fixture(autouse=True)
def path_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


def test_status_command_prints_text_or_json_and_fails_on_a_bad_file(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("status", "--config", directory / "device.toml") == 2
    assert "does not exist yet" in capsys.readouterr().err
    status = {
        "id": "d-1",
        "software": "x 1",
        "pid": 7,
        "state": "idle",
        "model_version": 3,
        "model_sha256": "ab" * 32,
        "release": {"version": 2, "held_back": "model_worse", "detail": "version 3 is held back: accuracy 0.1"},
        "wire": {"sent": 1, "received": 2},
        "rss_mb_max": 60.5,
        "rejected": {"late": 2},
        "rounds": [
            {
                "round": 4,
                "train_started": 1000,
                "train_ended": 2500,
                "update_bytes": 99,
                "steps": 5,
                "loss": 0.5,
                "outcome": "accepted",
            },
            {
                "round": 5,
                "train_started": 0,
                "train_ended": 0,
                "update_bytes": 0,
                "steps": 0,
                "loss": 0.0,
                "outcome": "declined:policy",
                "detail": "below_policy: mode plain is not allowed",
            },
        ],
        "privacy": {"participations": 3, "most": 50, "left": 47, "last_round": 4},
    }
    (directory / "state").mkdir(exist_ok=True)
    (directory / "state" / "status.json").write_text(json.dumps(status))
    assert run("status", "--config", directory / "device.toml") == 0
    said = capsys.readouterr().out
    assert "round 4     accepted, 5 steps in 1.5 s, loss 0.5000, 99 bytes" in said
    assert "late 2" in said
    assert "released   version 2; version 3 is held back: accuracy 0.1" in said
    assert "privacy    3 of 50 participations, 47 left; last used in round 4" in said
    assert "declined:policy" in said
    assert "below_policy: mode plain is not allowed" in said
    assert run("status", "--config", directory / "device.toml", "--json") == 0
    assert json.loads(capsys.readouterr().out) == status | {"paused": ""}
    (directory / "state" / "status.json").write_text("{")
    assert run("status", "--config", directory / "device.toml") == 3


def _edit(name: str, text: str) -> Callable[[Path], object]:
    return lambda directory: (directory / name).write_text(text)


def _append(text: str) -> Callable[[Path], None]:
    def change(directory: Path) -> None:
        path = directory / "device.toml"
        path.write_text(path.read_text() + text)

    return change


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda directory: (directory / "device.toml").unlink(), "No such file"),
        (_append("keepalive = 0\n"), "broker.keepalive: 0 is not between 1 and 300"),
        (_append("keepalife = 9\n"), "did you mean 'keepalive'?"),
        (_append('[run]\nstop_as = "gone"\n'), "run.stop_as: 'gone' is not one of: sleeping, disconnected"),
        (lambda directory: (directory / "identity" / "certificate.bin").write_bytes(b"x"), "bad_certificate"),
        (lambda directory: (directory / "identity" / "signing.key").unlink(), "fleetfed join"),
        (lambda directory: (directory / "identity" / "signing.key").chmod(0o644), "chmod 600"),
        (lambda directory: (directory / "data.npz").unlink(), "data.npz: No such file"),
        (_edit("data.npz", "text"), "not a readable .npz"),
    ],
)
def test_invalid_config_exits_2_with_a_message_and_no_traceback(
    directory: Path, capsys: pytest.CaptureFixture[str], change: Callable[[Path], None], says: str
) -> None:
    change(directory)
    assert run("check", "--config", directory / "device.toml") == 2
    said = capsys.readouterr().err
    assert says in said
    assert "Traceback" not in said


def test_an_identity_of_another_role_is_rejected(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    SignedFleet(live=True).identity("g-1", Role.GATEWAY).save(directory / "identity")
    assert run("run", "--config", directory / "device.toml") == 2
    assert "this command needs device" in capsys.readouterr().err


@pytest.mark.parametrize("command", [[], ["run"], ["check"], ["status"]])
def test_help_has_an_example(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        run(*command, "--help")
    assert caught.value.code == 0
    assert "example:" in capsys.readouterr().out


WHOLE_RUN = """
import sys, threading
from fleetfed.device import cli
assert not any(name == "numpy" for name in sys.modules), "numpy before the allocator was set up"
from fleetfed.shared.system import memory
memory.configure_allocator(reuse=True)  # as `run` does before it imports the rest
from fleetfed.device.agent.runtime import DeviceRuntime
stop = DeviceRuntime.run
def run(self, once, wait):
    threading.Timer(0.2, self.request_stop).start()
    return stop(self, once=once)
DeviceRuntime.run = run
for command in {commands!r}:
    assert cli.main([command, "--config", {settings!r}]) == 0
{work}
bad = [name for name in sys.modules if any(name == f or name.startswith(f + ".") for f in {forbidden!r})]
assert not bad, bad
"""


def whole_run(directory: Path, *commands: str, forbidden: tuple[str, ...], work: str) -> None:
    settings = str(directory / "device.toml")
    script = WHOLE_RUN.format(commands=commands, settings=settings, forbidden=forbidden, work=work)
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_device_run_imports_no_forbidden_modules(directory: Path) -> None:
    """A whole run: start, train on a model that is there, stop; then look at what was imported."""
    install_model(directory)
    runtime = "assert 'ai_edge_litert' in sys.modules or 'tflite_runtime' in sys.modules"
    whole_run(directory, "check", "run", forbidden=FORBIDDEN, work=runtime)


@pytest.mark.long
def test_plain_round_imports_no_modules_of_other_modes(directory: Path) -> None:
    """Start with a model, find no broker, stop; make what a plain round asks for."""
    manifest, card = install_model(directory)
    work = f"""
import numpy as np
from fleetfed.device import update
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.training.trainer import Trained
from fleetfed.shared.system.files import lock_directory
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Plan
plan = codec.decode(Plan, {codec.encode(plan_for(card, manifest))!r}, limit=1 << 20)
card = ModelCard.decode({card.encode()!r})
delta = np.full(card.parameters, 0.01, dtype=np.float32)
trained = Trained(delta=delta, examples=10, seen=10, steps=1, training_loss=0.5)
update.check_plan(plan, card)
signed = SignedPlan(plan, Digest(bytes(32)))
prepared = update.prepare(trained, signed, card, rng=np.random.default_rng(1))
assert prepared.body
"""
    whole_run(directory, "run", forbidden=NOT_IN_PLAIN_ROUNDS, work=work)
