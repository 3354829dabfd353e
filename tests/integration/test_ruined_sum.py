"""Covers the search for a device that ruins versions, in a fleet of real processes with a validation set."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.simulated_digits import DIGITS
from fleetfed_testing.trainers import SPOIL

from fleetfed import partition
from fleetfed.shared.control import aborts
from fleetfed.shared.wire.messages import Command

HONEST_ROUNDS = 21
VALIDATION = 400


@pytest.mark.slow
async def test_a_device_that_sends_random_signs_is_named_and_its_versions_are_not_published(tmp_path: Path) -> None:
    rounds = {"quorum_fraction": 1.0, "start_when": 2, "time_budget_factor": 0}
    async with prepared(tmp_path, devices=3, cohort=2, rounds=rounds, seed=1) as fleet:
        fleet.learn_digits()
        for name, (x, y) in partition(DIGITS.x[VALIDATION:], DIGITS.y[VALIDATION:], devices=3).items():
            np.savez(tmp_path / f"{name}.npz", x=x, y=y)
        validation = tmp_path / "validation.npz"
        np.savez(validation, x=DIGITS.x[:VALIDATION], y=DIGITS.y[:VALIDATION])
        device = {"trainer": "fleetfed_testing.trainers:spoiler", "run": {"seed": 1}}
        fleet.settings = replace(fleet.settings, validation=validation, device=device)
        await fleet.start()
        await fleet.begin(0, optimizer="adam", learning_rate=0.003, epochs=2)
        for number in range(1, HONEST_ROUNDS + 1):
            good = await fleet.finished(number)

        (fleet.directory.role("d-02") / SPOIL).touch()
        for number in range(HONEST_ROUNDS + 1, HONEST_ROUNDS + 15):
            await fleet.finished(number)
            status = await fleet.ask(Command.ROUND_STATUS)
            if "Sums are valid without" in str(status["warnings"]):
                break
        assert "a sum of the fleet ruined a version. Sums are valid without d-02." in str(status["warnings"])
        assert aborts.RUINED_REASON_PREFIX in str(fleet.statuses[-1].history)
        versions = (await fleet.ask(Command.MODEL_LIST))["versions"]
        later = [each["metrics"]["accuracy"] for each in versions if each["version"] > good["version"]]
        assert min(later) > good["accuracy"] - 0.1
