"""Covers every example in every program's ``--help``, by running it next to a real fleet."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import numpy as np
import pytest
from fleetfed_testing import pumps
from fleetfed_testing.documents import ROOT
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cli.app import cli
from fleetfed.sdk.data.datasets import digits
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.wire.messages import Command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

ENVIRONMENT = os.environ | {
    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    "BROWSER": "true",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "0",
    "PYTHONUNBUFFERED": "1",
}
LONG = re.compile(r"^fleetfed (demo|dashboard(?! --save)|round watch|quickstart|simulate|bench)\b")
"""Commands that pass once they have begun to report."""
CIRCUMSTANCES = re.compile(
    "|".join(
        (
            # What only the user has.
            "needs [Tt]ensor[Ff]low",
            r"(\.npz|\.zip|\.safetensors|\.key|\.request|\.answer|next\.json|\*/device\.toml|inventory\.toml"
            r"|/gateway/identity|fleet\.tar|model\.tflite|camera\.tflite|acme\.pem|viewer\.toml|fashion-mnist)"
            r"\W+([Nn]o such file|is not there|does not exist)",
            "3b6a…|neither a file nor an invitation",
            r"host='localhost', port=5000",
            "access the right TPM|tpm2-tools",
            "Pass --model with the device's release directory|Pass the directory of the application's Examples",
            # The state of this fleet.
            "fewer updates than minimum_cohort|masks need \\d+ available devices|no metrics for site 'north'",
            "in use by another process|[Aa]ddress already in use|the check would disconnect it|there is no fleet yet",
            "no round is open|no rounds are running|round \\d+ was aborted: .* labels",
            r"there is no version \d+|no canary release|canary release is untested|no earlier release",
            "no version is released yet|the previous release .* is untrained|was not imported from",
            "has no `?hub|has no enrollment service",
            "no trust metadata is staged|no revocation list|node-red has no permission",
            "d-07|not a known member or serial",
            "examples have shape|not through enrollment|exists already|already exists|holds an identity already",
            r"already (contains authority\.key|has an identity)",
        )
    )
)
"""Errors that come from this test's directory and fleet. Any other error is the example's."""


def shell(line: str, directory: Path | None = None) -> str:
    return subprocess.check_output(
        line, shell=True, cwd=directory, env=ENVIRONMENT, text=True, stdin=subprocess.DEVNULL
    )


def helps(command: click.Command) -> Iterator[str]:
    yield command.epilog or ""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in filter(None, (command.get_command(context, name) for name in command.list_commands(context))):
            yield from helps(child)


def examples() -> list[str]:
    texts = list(helps(cli))
    for program in ("fleetfed-device", "fleetfed-gateway"):
        texts.append(shell(f"{program} --help"))
        names = re.findall(r"^    ([a-z-]+)  ", texts[-1], re.MULTILINE)
        texts += [shell(f"{program} {name} --help") for name in names]
    lines = re.findall(r"^\s*(?:example: )?(fleetfed\S* [a-z].*?)(?: +[#|].*)?$", "\n".join(texts), re.MULTILINE)
    # No example may write outside the test's directory.
    return list(dict.fromkeys(line.replace(" /", " ./") for line in lines))


def furnish(root: Path, fleet: LocalFleet) -> None:
    """Make the files that the examples name."""
    shutil.copytree(fleet.directory.keys, root / "keys", ignore=shutil.ignore_patterns("*.socket"))
    shutil.copytree(root / "keys" / "identities" / "d-01", root / "identity")
    for name in (COORDINATOR_ID, BROKER_ID, "g-north", "d-01"):
        (config,) = fleet.directory.role(name).glob("*.toml")
        text = config.read_text().replace('"state"', f'"{config.parent}/state"')
        (root / config.name).write_text(text.replace('"../', f'"{fleet.directory.path}/'))
    shutil.copy(fleet.directory.role(BROKER_ID) / "acl", root)
    for directory in ("models", "recordings"):
        (root / directory).mkdir(parents=True)
    data = digits().take(np.arange(200))
    for name in ("examples.npz", "samples.npz", "recordings/a.npz", "recordings/b.npz"):
        data.save(root / name)
    shutil.copy(ROOT / "examples/deployed/digits_int8.tflite", root / "deployed.tflite")
    np.savez(root / "weights.npz", kernel=np.ones((4, 10), np.float32))
    (root / "table.csv").write_text("time,warmth,humidity\n" + "1,2,3\n" * 50)
    pumps.write_log(root / "export.csv", pumps.rows(900))
    labels = ["normal"] * 80 + ["worn"] * 20
    for seed in (1, 2):
        pumps.write_log(root / f"logs/{seed}.csv", pumps.rows(900, seed=seed), labels * 9)
    pumps.describe(root, "classifier").rename(root / "classifier.toml")
    (root / "fleet.csv").write_text("id,site\nd-91,north\n")
    for line in (
        f"cp {fleet.directory.path}/operator.toml . && cp operator.toml o.toml && cp broker.toml north.toml",
        "touch cnn.keras mymodel.py",
        "fleetfed model build digits --out . && cp digits.tflite models/cnn.tflite && cp digits.card models/cnn.card",
        "cp models/cnn.tflite models/cnn.card .",
        "fleetfed keys policy show > policy.toml",
    ):
        shell(line, root)


def outcome(line: str, directory: Path) -> str:
    """Run an example; return its error, empty if it worked."""
    streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    line = f"env XDG_CONFIG_HOME={directory} {line}" if line.startswith("fleetfed init") else line
    with subprocess.Popen(f"exec {line}", shell=True, cwd=directory, env=ENVIRONMENT, text=True, **streams) as process:
        assert process.stdout is not None
        began = bool(LONG.match(line) and process.stdout.readline())
        if began:
            process.send_signal(signal.SIGINT)
        try:
            said, error = process.communicate(timeout=PATIENCE)
        finally:
            process.kill()
    return "" if began or not process.returncode else f"{process.returncode}: {error or said}"


async def test_help_examples_run_without_usage_errors(tmp_path: Path) -> None:
    failed = {}
    async with prepared(tmp_path / "fleet", devices=1, plain=True, policy={"exact_statistics": True}) as fleet:
        fleet.learn_digits()
        await fleet.start()
        furnish(tmp_path / "files", fleet)
        for line in examples():
            directory = shutil.copytree(tmp_path / "files", tmp_path / "here")
            if line.startswith("fleetfed coordinator init"):
                (directory / "coordinator.toml").unlink()
            error = await asyncio.to_thread(outcome, line, directory)
            if "Traceback" in error or (error and not CIRCUMSTANCES.search(error)):
                failed[line] = error
            if line.startswith("fleetfed keys policy"):
                # The fleet has this policy now, and takes no older one.
                shutil.copytree(directory / "keys" / "trust", tmp_path / "files" / "keys" / "trust", dirs_exist_ok=True)
            shutil.rmtree(directory)
            # The next example finds a fleet that is idle.
            for command in (Command.ROUND_PAUSE, Command.ROUND_ABORT):
                with contextlib.suppress(RejectedError):
                    await fleet.ask(command)
    assert not failed, "\n".join(f"{line}\n    {error}" for line, error in failed.items())
