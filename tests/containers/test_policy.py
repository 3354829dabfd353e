"""Covers the signed policy of docker-compose.yml. These tests run last, because they change it."""

from __future__ import annotations

import tempfile
import tomllib
from pathlib import Path

import pytest
from fleetfed_testing.compose_fleet import ROOT, ComposeFleet

from fleetfed.models import zoo

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]


def test_rounds_are_masked_and_a_weaker_round_is_rejected(fleet: ComposeFleet) -> None:
    fleet.until("the coordinator", lambda: fleet.health("coordinator") == "healthy")
    fleet.pause()
    status = fleet.round()
    assert (status["settings"]["aggregation"]["mode"], status["settings"]["aggregation"]["minimum_cohort"]) == (
        "secure",
        3,
    )
    assert status["policy_gaps"] == []
    for weaker in ("--mode=plain", "--minimum-cohort=2"):
        assert "below_policy" in fleet.inside("operator", "fleetfed", "round", "start", weaker, "--json", check=False)
    signed = policy(fleet)
    assert (signed["cards"], signed["other_cards"]) == ([fleet.operator("model", "show")["card"]], "none")


def test_single_compose_up_enables_plain_rounds_and_a_new_architecture(
    fleet: ComposeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = zoo.load("wrist")
    with tempfile.TemporaryDirectory(dir=ROOT / "deploy" / "compose") as directory:
        Path(directory, "wrist.tflite").write_bytes(other.data)
        Path(directory, "wrist.card").write_bytes(other.card.encode())
        monkeypatch.setenv("FLEETFED_MODEL", f"{Path(directory).name}/wrist.tflite")
        monkeypatch.setenv("FLEETFED_POLICY", "modes=plain")
        fleet.up()
    assert len(policy(fleet)["cards"]) == 2
    fleet.inside("operator", "ls", "/etc/fleetfed/wrist.tflite", "/etc/fleetfed/wrist.card")
    fleet.until("the coordinator", lambda: fleet.health("coordinator") == "healthy")
    number = fleet.operator("round", "start")["round"] + 1
    assert fleet.round()["settings"]["aggregation"]["mode"] == "plain"
    fleet.until(
        "a plain round of all",
        lambda: any(row["round"] >= number and row["contributors"] == 6 for row in fleet.round()["history"]),
    )


def test_one_up_adds_a_task_on_postgresql_and_at_both_sites(
    fleet: ComposeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLEETFED_POLICY", "modes=plain")
    monkeypatch.setenv("FLEETFED_TASKS", "arm-b")
    fleet.up()
    fleet.until("the coordinator", lambda: fleet.health("coordinator") == "healthy")

    def rounds() -> list[dict[str, int]]:
        return list(fleet.operator("round", "status", "--task", "arm-b", "--timeout", "90")["history"])

    fleet.until("a round of all in the task", lambda: any(row["contributors"] == 6 for row in rounds()))
    assert [row["name"] for row in fleet.operator("task", "list")["tasks"]] == ["default", "arm-b"]
    assert fleet.query('select min(number) from "fleetfed_task_arm-b".rounds') == [["1"]]


def policy(fleet: ComposeFleet) -> dict[str, list[str] | str]:
    """Return the policy that the owners signed."""
    path = "/fleet/keys/trust/policy.toml"
    return tomllib.loads(fleet.compose("run", "--rm", "-T", "--no-deps", "--entrypoint", "cat", "keys", path))
