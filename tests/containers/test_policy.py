"""Covers the signed policy of docker-compose.yml. These tests run last, because they change it."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from fleetfed_testing.compose_fleet import ComposeFleet
from fleetfed_testing.containers import HOME, run

from fleetfed.models import zoo

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600), pytest.mark.usefixtures("north")]


def test_rounds_are_masked_and_a_weaker_round_is_rejected(fleet: ComposeFleet) -> None:
    fleet.until("the coordinator", lambda: fleet.is_ready("coordinator"))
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


def test_the_operators_container_allows_plain_rounds(fleet: ComposeFleet) -> None:
    fleet.operator("keys", "policy", "set", "modes=secure,plain")
    fleet.operator("round", "start", "--mode=plain")
    assert fleet.round()["settings"]["aggregation"]["mode"] == "plain"
    fleet.wait_for_round(6)


def test_the_operators_container_adds_a_task_with_another_architecture(fleet: ComposeFleet, tmp_path: Path) -> None:
    other = zoo.load("wrist")
    for name, data in {"wrist.tflite": other.data, "wrist.card": other.card.encode()}.items():
        (tmp_path / name).write_bytes(data)
        run("docker", "cp", str(tmp_path / name), f"{fleet.container('operator')}:{HOME}")
    fleet.operator("keys", "policy", "allow-model", "wrist.tflite")
    fleet.operator("task", "add", "wrist", "--model=wrist.tflite", "--timeout=90")
    assert [row["name"] for row in fleet.operator("task", "list", "--timeout=90")["tasks"]] == ["default", "wrist"]


def policy(fleet: ComposeFleet) -> dict[str, list[str] | str]:
    """Return the policy that the owners signed."""
    return tomllib.loads(fleet.inside("operator", "cat", ".config/fleetfed/keys/trust/policy.toml"))
