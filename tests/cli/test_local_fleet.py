"""What `fleetfed demo` and `fleetfed quickstart` share: their options, their exit code and their summary."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.local_report import small_report

from fleetfed.cli import app, local_fleet
from fleetfed.cli.exits import INTERRUPTED
from fleetfed.cli.local_fleet import demo_summary, quickstart_summary
from fleetfed.sdk.local.display import Screen


def test_demo_summary_compares_traffic_with_the_float32_baseline() -> None:
    report = replace(small_report(), release_notes=["Version 2 is released."])
    text = "\n".join(demo_summary(report, Path("runs/demo"), [("fleetfed demo", "run it again")]))
    assert text.startswith("\nVersion 2 is released.\n")
    assert "0.9" not in text, "the latest version's score is not that of the applications' file"
    assert "40.0x" in text
    assert "late 2" in text
    assert text.endswith("Next: fleetfed demo  run it again")


def test_quickstart_ends_with_its_verdict_and_file_and_has_no_table_of_bytes(tmp_path: Path) -> None:
    report = replace(small_report(), release_notes=["Version 2 is released."])
    release = tmp_path / min(report.device_model_sha256) / "state" / "release"
    release.mkdir(parents=True)
    (release / "model.json").touch()
    lines = quickstart_summary(report, tmp_path, [("fleetfed quickstart", "resume")])
    assert lines[-3] == "Version 2 is released."
    assert lines[-1].endswith(str(release / "model.tflite"))
    assert not any("float32" in line for line in lines)


@pytest.mark.parametrize(
    ("parameters", "budget", "is_explained"), [(6_000, 40_000, True), (582_026, 40_000, False), (6_000, 0, False)]
)
def test_demo_summary_explains_a_small_saving_only_if_the_model_needs_no_sketch(
    parameters: int, budget: int, is_explained: bool
) -> None:
    report = replace(small_report(), parameters=parameters, update_budget_bytes=budget)
    assert ("small enough to be sent whole" in "".join(demo_summary(report, Path("runs/demo"), []))) == is_explained


@pytest.mark.parametrize("option", ["--devices=10", "--partition=iid", "--alpha=0.1", "--per-device=50"])
@pytest.mark.parametrize("command", [("quickstart", "digits"), ("demo", "--data")], ids=["quickstart", "demo"])
def test_partition_options_are_rejected_for_a_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: tuple[str, ...], option: str
) -> None:
    assert app.run([*command, str(tmp_path), option, f"--dir={tmp_path / 'fleet'}"]) == 2
    assert f"{option.partition('=')[0]} applies only to a single data file" in capsys.readouterr().err
    assert not (tmp_path / "fleet").exists()


def test_an_interrupted_fleet_names_its_logs_and_keeps_json_output_clean(capsys: pytest.CaptureFixture[str]) -> None:
    async def interrupted(screen: Screen) -> None:
        screen.say("starting")
        raise asyncio.CancelledError

    assert local_fleet.run(interrupted, Path("runs/demo"), as_json=True) == INTERRUPTED
    printed = capsys.readouterr()
    assert printed.out == ""
    assert "starting" in printed.err
    assert "The logs are in runs/demo/logs" in printed.err
