"""Covers the commands that check, train and export an object detector."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.box_exports import write_export
from fleetfed_testing.camera_files import GUIDE, share_found, write_files
from fleetfed_testing.command_line import call
from fleetfed_testing.documents import ROOT, Command, Reader, steps
from fleetfed_testing.object_detectors import model, squares, yolo
from PIL import Image

from fleetfed.cli import exits
from fleetfed.cli.app import run
from fleetfed.shared.model.card import ModelCard

pytestmark = pytest.mark.filterwarnings("ignore:.*classes that are not trained")

CHECK = "model", "check", "detect.tflite", "--input-range", "0", "1", "--train-class=person", "--train-class=car"


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
def test_check_draws_a_label_at_its_place_into_a_new_file_and_accepts_a_low_score(capsys) -> None:
    write_files(Path(), pictures=1)
    write_export(Path("own"), squares(1)[0], np.array([[[0, 0.75, 0.25, 0.25, 0.25]]]), names="")
    Path("own/classes.txt").write_text("person\n")
    Path("boxes-1.png").write_text("mine")
    code, said = call(capsys, *CHECK, "--data", "own")
    assert code == 0, said
    assert "boxes-2.png shows" in said["preview"][-1]
    assert "the trained class car has no label" in said["warnings"][0]
    assert Path("boxes-1.png").read_text() == "mine"
    with Image.open("boxes-2.png") as drawn:
        assert drawn.getpixel((300, 120)) == drawn.getpixel((360, 180)) == (0, 255, 0)


@pytest.mark.long
def test_export_gives_four_scores_for_each_of_three_files(capsys) -> None:
    write_export(Path("test"), *squares(10))
    assert run(["model", "export", str(model("yolo").save(Path())), "--data=test", "--out=new.tflite", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["compared"]
    assert [(row["metric"], *row["others"]) for row in rows] == [("f1", "ap50", "precision", "recall")] * 3


@pytest.mark.long
def test_build_stores_the_threshold_and_a_renamed_class(capsys) -> None:
    write_files(Path(), pictures=1)
    Path("new.txt").write_text("person\ncar\ncone")
    options = "--label-file=new.txt", "--train-class=cone", "--threshold=0.3", "--out=built"
    assert call(capsys, "model", "build", "detect.tflite", *options)[0] == 0
    objects = ModelCard.decode(Path("built/detect.card").read_bytes()).objects
    assert objects
    assert (objects.threshold, objects.trained, objects.name_of(2)) == (0.3, (2,), "cone")


@pytest.mark.long
def test_export_reports_the_pictures_that_it_skips(capsys) -> None:
    (write_export(Path("test"), *squares(10)) / "labels/000.txt").unlink()
    assert run(["model", "export", str(model().save(Path())), "--data=test", "--out=new.tflite"]) == 0
    assert re.search(r"(?s)Warning: .*label file.*Scoring 9 examples", capsys.readouterr().err)


@pytest.mark.long
def test_a_class_name_is_rejected_with_the_reason_why_the_label_file_was_ignored(capsys) -> None:
    write_files(Path(), pictures=1)
    Path("labels.txt").write_text("person\ncar")
    assert "has 2 names for 3 classes" in str(call(capsys, *CHECK))


@pytest.mark.long
def test_export_in_another_format_is_rejected(capsys) -> None:
    code, said = call(capsys, "model", "export", str(model().save(Path())), "--int8", "--data=.", "--out=new.tflite")
    assert code == exits.CONFIG
    assert "Omit --int8" in said["detail"]


@pytest.mark.slow
def test_guide_improves_the_file_in_a_simulation(capsys) -> None:
    write_files(Path())
    for step in steps(ROOT / "docs" / GUIDE, last="## Train on the cameras"):
        assert isinstance(step, Command)
        assert run(list(step.words[1:])) == 0
    said = capsys.readouterr().out
    before, after = map(float, re.findall(r"(?m)^(?:original|written back) .*B +(\S+)", said))
    assert after > before + 0.3
    assert share_found(Path("improved.tflite")) > share_found(Path("detect.tflite")) + 0.5


@pytest.mark.slow
def test_guide_teaches_all_robots_an_obstacle_that_one_has_seen(tmp_path: Path) -> None:
    write_files(Path(), pictures=1)
    Path("detect.tflite").write_bytes(yolo())
    Path("labels.txt").write_text("person\ncar\nfire hydrant\n")
    for seed, name in enumerate(["cones", *(f"robots/robot-{number}" for number in range(1, 6))]):
        x, y = squares(300 if seed < 2 else 30, seed)
        y[y[..., 0] != 2] = 0
        y[..., 0] = 0
        kept = ~y.any(axis=(1, 2)) | (seed < 2)
        (write_export(Path(name), x[kept], y[kept]) / "classes.txt").write_text("cone")
    with Reader(tmp_path) as reader:
        page = steps(
            ROOT / "docs" / GUIDE, first="## Teach robots a new obstacle", last="## Use another kind of sensor"
        )
        *_, exported = map(reader.follow, page)
    before, after = map(float, re.findall(r"(?m)^(?:original|written back) .*B +(\S+)", exported))
    assert after > before + 0.5
