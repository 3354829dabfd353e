"""Covers the end of lockouts in a real fleet: the broker's restart must cost an open round nothing."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.documents import Command, Reader
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.sdk.data.datasets import digits


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.timeout(1800)
def test_broker_restarts_once_for_two_ended_lockouts_and_the_secure_round_loses_no_update(tmp_path: Path) -> None:
    def run(line: str) -> str:
        return reader.follow(Command(tuple(line.split()), line))

    def ask(line: str) -> Any:
        return json.loads(run(f"fleetfed {line} --timeout {PATIENCE} --json"))

    def read(path: str) -> Any:
        file = tmp_path / path
        return json.loads(file.read_text()) if file.exists() else {}

    def served(names: list[str]) -> set[int | None]:
        return {read(f"{name}/device/state/release/model.json").get("version") for name in names}

    def gateway() -> Any:
        return read("hub/gateway/state/status.json")

    def connections(device: str) -> int:
        return device_log.read_text().count(f"{device}: connected to")

    def start_round() -> None:
        ask("round start --rounds 1 --set quorum_fraction=1.0 --set time_budget_factor=0 --set deadline=900")

    def finish_round() -> Any:
        run("fleetfed round watch --until-idle")
        return ask("round status")["history"][-1]

    locked_out, prompt, late = ["d-1", "d-2"], ["d-3", "d-4"], "d-5"
    everyone = [*locked_out, *prompt, late]
    examples = digits()
    np.savez(tmp_path / "examples.npz", x=examples.x[:300], y=examples.y[:300])
    with Reader(tmp_path) as reader:
        run("fleetfed init acme --hub 127.0.0.1 --model digits --minimum-cohort 3")
        hub_log = reader.start("fleetfed join hub.invitation --dir hub --set broker.every=1 --run")
        wait_until(lambda: "connected to" in hub_log.read_text())
        run("fleetfed join coordinator.invitation --dir cloud --run")
        run("fleetfed invite operator bob")
        run("fleetfed join bob.invitation --dir bob")
        for name in everyone:
            invitation = json.loads(run(f"fleetfed invite device --id {name} --json"))["invitation"]
            run(f"fleetfed join {invitation} --dir {name} --data examples.npz")
        device_log = reader.start("fleetfed-device run --config d-[1-4]/device/device.toml")
        run(f"fleetfed-device run --config {late}/device/device.toml")
        wait_until(lambda: [row["state"] for row in ask("fleet devices")["devices"]] == ["ready"] * 5)
        start_round()
        assert finish_round()["contributors"] == 5
        ask("release hold")
        ask("release promote 1")
        wait_until(lambda: served(everyone) == {1})

        run(f"fleetfed revoke {' '.join(locked_out)} --config bob/operator.toml")
        wait_until(lambda: "user d-2\ntopic deny" in (tmp_path / "hub/broker/state/acl").read_text())
        wait_until(lambda: "not connected" in read("d-1/device/state/status.json")["not_ready_reason"])
        wait_until(lambda: connections("d-3") == 2 and not gateway()["not_ready_reason"])
        ask("release promote 2")
        wait_until(lambda: served([*prompt, late]) == {2})
        assert served(locked_out) == {1}

        # The round stays open while one of its devices is frozen.
        frozen = read(f"{late}/device/state/status.json")["pid"]
        os.kill(frozen, signal.SIGSTOP)
        try:
            start_round()
            wait_until(lambda: (gateway()["round"], gateway()["answered"]) == (2, len(prompt)))
            assert gateway()["mode"] == "secure"
            before = connections("d-3")
            run(f"fleetfed revoke --undo {' '.join(locked_out)} --config bob/operator.toml")
            wait_until(lambda: connections("d-3") > before)
        finally:
            os.kill(frozen, signal.SIGCONT)
        last = finish_round()
        assert (last["round"], last["outcome"], last["contributors"]) == (2, "committed", 3)
        wait_until(lambda: served(everyone) == {2})
        assert hub_log.read_text().count("restarting Mosquitto") == 2
        assert connections("d-3") == before + 1
