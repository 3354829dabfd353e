"""Covers `docs/how-to/object-detectors.md`: from labeled directories to an improved file on a camera."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.camera_files import GUIDE, share_found, write_files
from fleetfed_testing.documents import Reader, steps

from tests.acceptance.guide import Guide
from tests.acceptance.machine import Machine
from tests.ansible.bed import ROOT, run

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("acceptance")]

RELEASE = "/var/lib/fleetfed/release"


def test_cameras_improve_their_ssd_with_secure_aggregation_and_get_the_original_back(
    machines: Callable[[str], Machine], tmp_path: Path
) -> None:
    # The laptop's steps need a virtual environment, so they run here.
    home = tmp_path / "home"
    write_files(home)
    with Reader(home) as reader:
        for step in steps(ROOT / "docs" / GUIDE, last="## Train on the cameras"):
            reader.follow(step)

    box, cameras = machines("box"), [machines(f"camera-{number}") for number in range(2, 6)]
    for number, each in enumerate([box, *cameras], start=1):
        run("docker", "cp", f"{home}/.", f"{each.container}:/home/ada")
        each.shell("chown -R ada: /home/ada")
        each.type(f"ln -s /packages/*.deb .; sudo cp -r cameras/camera-{number} /srv/pictures")
    guide, camera = Guide(GUIDE, box=[box], camera=cameras), cameras[0]
    guide.follow("Train on the cameras")
    assert "mode plain is not allowed" in box.type("! fleetfed round start --mode plain").stderr

    camera.wait(f"grep -E 'version.: 1[01]' {RELEASE}/model.json")
    camera.shell(f"cp {RELEASE}/model.tflite /home/ada/released.tflite")
    run("docker", "cp", f"{camera.container}:/home/ada/released.tflite", str(home))
    before, after = share_found(home / "detect.tflite"), share_found(home / "released.tflite")
    print(f"The share of unseen objects that a plain runtime finds: {before:.2f} before, {after:.2f} after.")
    assert after > before + 0.5

    guide.follow("Roll back")
    camera.wait(f"cmp /home/ada/detect.tflite {RELEASE}/model.tflite")
