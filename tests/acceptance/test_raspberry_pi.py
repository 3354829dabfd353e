"""Covers `docs/tutorials/raspberry-pi.md`: one board goes from the packages to a model that a plain runtime runs."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from tests.acceptance import judge
from tests.acceptance.guide import Guide
from tests.acceptance.machine import Machine
from tests.ansible.bed import ROOT

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("acceptance")]

INIT = "sudo fleetfed init home --model digits --here --hub raspberrypi.local --minimum-cohort 1"


def test_board_classifies_unseen_digits_although_its_first_attempts_failed(
    machines: Callable[[str], Machine], laptop: Machine
) -> None:
    pi = machines("raspberrypi.local")
    guide = Guide("tutorials/raspberry-pi.md", laptop=[laptop], pi=[pi])
    guide.follow("Install FleetFed")

    # The power fails while the servers start, and then the device cannot read its data.
    pi.type(f"setsid --fork {INIT} >/dev/null 2>&1")
    pi.wait("test -e /var/lib/fleetfed/config/enroller/joined.json")
    pi.reboot()
    failed = pi.type(f"{INIT} --data 1.npz", check=False)
    assert failed.returncode == 2, failed
    assert "/srv/data" in failed.stderr

    guide.follow("Create the fleet", "Train")
    pi.wait("test -e /var/lib/fleetfed/release/model.tflite")
    assert "predicted:" in guide.follow("Use the model")
    accuracy = judge.accuracy(pi.container, ROOT / "deploy/compose/digits/validation.npz")
    print(f"Accuracy on unseen digits: {accuracy:.3f}. Guessing gives 0.1.")
    assert accuracy > 0.8

    process = pi.process()
    repeated = json.loads(pi.type(f"{INIT} --data /srv/data/digits.npz --json").stdout)
    assert [each["problem"] for each in repeated["services"]] == [""] * 5
    assert pi.process() == process
