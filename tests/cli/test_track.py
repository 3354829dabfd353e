"""`fleetfed track mlflow` against MLflow on SQLite."""

from __future__ import annotations

import asyncio
import hashlib
import json
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cli.app import run
from fleetfed.shared.control.errors import NoAnswerError
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


async def test_rounds_and_releases_are_logged_to_mlflow_once(shell: Shell, world: World, mlflow_uri: str) -> None:
    from mlflow import MlflowClient
    from mlflow.artifacts import download_artifacts

    client = MlflowClient(mlflow_uri)

    async def track() -> Any:
        return json.loads(await shell(f"track mlflow wrist --tracking-uri {mlflow_uri} --once --json"))

    def aliases() -> dict[str, str]:
        named = client.get_registered_model("wrist").aliases
        return {name: client.get_model_version("wrist", at).tags["fleetfed.version"] for name, at in named.items()}

    first = await track()
    assert (first["rounds"], first["releases"], aliases()) == (2, [1, 2], {"active": "2"})
    assert await track() == first | {"rounds": 0, "releases": []}

    await shell("release hold")
    await shell("round start --rounds 1")
    await world.run_round(ScriptedGateway(world.fleet, "north", ["a", "b", "c"]), seed=1)
    await shell("release promote 3 --percent 10")
    assert await track() == first | {"rounds": 1, "releases": [3]}
    assert aliases() == {"active": "2", "canary": "3"}
    rows = (await world.ask(Command.ROUND_LIST)).result["rounds"]
    logged = client.get_metric_history(first["run_id"], "holdout_accuracy")
    assert sorted((each.step, each.value) for each in logged) == [
        (r["round"], r["holdout_accuracy"]) for r in rows[::-1]
    ]
    canary = client.get_model_version_by_alias("wrist", "canary")
    file = Path(download_artifacts(canary.source, tracking_uri=mlflow_uri)) / "model.safetensors"
    assert hashlib.sha256(file.read_bytes()).digest() == world.manifest().sha256

    await shell("release rollback")
    await track()
    assert aliases() == {"active": "2"}
    assert client.get_model_version("wrist", canary.version).tags["fleetfed.state"] == "withdrawn"

    client.set_tag(first["run_id"], "fleetfed.round", 9)
    assert await asyncio.to_thread(run, ["track", "mlflow", "wrist", "--tracking-uri", mlflow_uri, "--once"]) == 2


async def test_tracking_retries_after_a_coordinator_outage(
    shell: Shell, world: World, mlflow_uri: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def away(*_: Any, **__: Any) -> None:
        raise NoAnswerError("no route")

    answers = [away, world.ask]

    def sleep(_: float) -> None:
        if not answers:
            raise KeyboardInterrupt
        monkeypatch.setattr(world, "ask", answers.pop(0))

    monkeypatch.setattr("fleetfed.cli.track.sleep", sleep)
    assert await asyncio.to_thread(run, ["track", "mlflow", "wrist", "--tracking-uri", mlflow_uri]) == 130
    printed = capsys.readouterr()
    assert printed.out.count("new rounds") == printed.err.count("no route. Retrying in 30 s") == 1
