"""Covers `docs/tutorials/deployed-model.md`: from PNG files to an unchanged application that answers better."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.documents import Reader, steps

from tests.acceptance.guide import Guide
from tests.acceptance.machine import Machine
from tests.ansible.bed import ROOT, run

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("acceptance")]

TUTORIAL = "tutorials/deployed-model.md"
RELEASE = "/var/lib/fleetfed/release"


def accuracy(printed: str) -> float:
    ((right, pictures),) = re.findall(r"(\d+) of (\d+) correct", printed)
    return int(right) / int(pictures)


def test_unchanged_application_answers_better_and_gets_the_original_back_after_a_rollback(
    machines: Callable[[str], Machine], laptop: Machine, tmp_path: Path
) -> None:
    # The laptop's container has no virtual environment, so those steps run here.
    home = tmp_path / "home"
    home.mkdir()
    (home / "examples").symlink_to(ROOT / "examples")
    with Reader(home) as reader:
        first_steps = steps(ROOT / "docs" / TUTORIAL, last="## Try a fleet on your laptop")
        before = accuracy("".join(reader.follow(step) for step in first_steps))
    (home / "examples").unlink()
    run("docker", "cp", f"{home}/.", f"{laptop.container}:/home/ada")
    laptop.shell("chown -R ada: /home/ada")

    pi = machines("raspberrypi.local")
    guide = Guide(TUTORIAL, laptop=[laptop], pi=[pi])
    guide.follow("Train on a real device")
    # So few pictures are learned in one round. The gate may then keep that release against all later versions.
    pi.wait(f"grep -E 'version.: ([2-9]|1[01])' {RELEASE}/model.json")
    after = accuracy(guide.follow("Run the application"))
    print(f"The application's accuracy on unseen pictures: {before:.3f} before, {after:.3f} after.")
    assert after > before + 0.2

    laptop.type("scp deployed.tflite raspberrypi.local:")
    guide.follow("Roll back")
    pi.wait(f"cmp /home/ada/deployed.tflite {RELEASE}/model.tflite")
    assert accuracy(guide.follow("Run the application")) == before
