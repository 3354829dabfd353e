"""How `fleetfed join` changes a settings file."""

from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub

from fleetfed.cli.app import run
from fleetfed.shared import config

FILE = Path("cloud/coordinator/coordinator.toml")
JOIN = "join coordinator.invitation --dir cloud"


@pytest.mark.long
def test_switching_the_mode_keeps_what_both_modes_have_and_names_what_it_removes(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    hub.run(
        f"{JOIN} --set coordinator.rounds.aggregation.robust=median --set coordinator.rounds.aggregation.weight_cap=9"
    )
    assert run(f"{JOIN} --set coordinator.rounds.aggregation.mode=plain".split()) == 0
    assert "removing coordinator.rounds.aggregation.minimum_cohort" in capsys.readouterr().err
    assert config.read(FILE)["rounds"]["aggregation"] == {"mode": "plain", "robust": "median", "weight_cap": 9}


@pytest.mark.long
def test_set_keeps_comments(hub: JoinedHub) -> None:
    hub.run(JOIN)
    FILE.write_text(FILE.read_text().replace("[broker]", "# Behind the firewall.\n[broker]  # ask Ann"))
    hub.run(f"{JOIN} --set coordinator.broker.keepalive=20")
    assert "# Behind the firewall.\n[broker]  # ask Ann" in FILE.read_text()
    assert config.read(FILE)["broker"]["keepalive"] == 20


@pytest.mark.long
def test_set_keeps_the_other_labels_and_tasks(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite()} --dir d --set device.labels.ward=3 --set device.tasks.a.data.path=a.npz")
    hub.run("join --dir d --set device.labels.floor=x --set device.tasks.b.data.path=b.npz")
    hub.run("join --dir d --set device.tasks.a.data.scale=0.5")
    table = config.read(Path("d/device/device.toml"))
    assert table["labels"] == {"ward": "3", "floor": "x"}
    assert table["tasks"] == {"a": {"data": {"path": "a.npz", "scale": 0.5}}, "b": {"data": {"path": "b.npz"}}}
