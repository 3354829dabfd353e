"""A simulation that was interrupted goes on from its checkpoint, and ends as if nothing had happened."""

from __future__ import annotations

import hashlib
from dataclasses import field, make_dataclass, replace
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest
from fleetfed_testing.cut_examples import numbered
from fleetfed_testing.deployed import DIGITS_INT8, changed, imported
from fleetfed_testing.pumps import model, write_log
from fleetfed_testing.simulated_digits import PARTS, X, Y, run
from fleetfed_testing.trainers import HeavyBall

from fleetfed import Run, partition, simulate
from fleetfed.cli import app
from fleetfed.models.importer import build as importer
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.models import as_run
from fleetfed.sdk.simulation.checkpoint import fingerprint
from fleetfed.sdk.simulation.ending import compare_run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.codec import SPARSE


def interrupt_round_3(row: dict[str, Any]) -> None:
    if row["round"] == 3:
        raise KeyboardInterrupt


def results(made: Run) -> tuple[str, list[dict[str, Any]]]:
    return made.sha256, [row | {"seconds": None} for row in made.history]


@pytest.mark.parametrize(
    "settings",
    [
        {"fraction": 0.7, "server": {"name": "adam", "learning_rate": 0.01}, "validation": (X, Y)},
        {"server": "fleetfed_testing.trainers:HeavyBall"},
        {"scaffold": True, "optimizer": "sgd", "momentum": 0, "fraction": 0.7},
        {"pace": lambda device, _: 10 if device == "d-01" else 1},
        {"quorum_minimum": 6, "pace": lambda _, number: None if number == 2 else 0},
    ],
    ids=["optimizer", "own optimizer", "control variates", "training time", "aborted round"],
)
@pytest.mark.long
def test_only_the_interrupted_round_is_repeated(tmp_path: Path, settings: dict[str, Any]) -> None:
    kept, rows = settings | {"checkpoint": tmp_path / "runs" / "kept"}, list[dict[str, Any]]()
    with pytest.raises(KeyboardInterrupt):
        run(4, stop=interrupt_round_3, **kept)
    assert results(run(4, stop=rows.append, **kept)) == results(run(4, **settings))
    assert rows[0]["round"] == 3


@pytest.mark.long
def test_finished_run_resumes_only_if_more_rounds_are_requested(tmp_path: Path) -> None:
    stopped = run(4, stop=bool, checkpoint=tmp_path / "kept")
    assert run(4, checkpoint=tmp_path / "kept").history == stopped.history
    assert results(run(5, checkpoint=tmp_path / "kept")) == results(run(5))


@pytest.mark.long
def test_run_stopped_by_aborted_rounds_resumes_from_its_checkpoint(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="10 aborted rounds"):
        run(1, pace=lambda *_: None, checkpoint=tmp_path / "kept")
    last = run(1, pace=lambda *_: 0, checkpoint=tmp_path / "kept").history[-1]
    assert (last["round"], last["outcome"]) == (11, "committed")


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    path = tmp_path_factory.mktemp("checkpoint") / "kept"
    run(checkpoint=path)
    return path.read_bytes()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"rounds": 1}, "asked for 2 rounds"),
        ({"epochs": 2}, "its settings"),
        ({"pace": lambda *_: 1}, "its settings"),
        ({"seed": 2}, "its first model and settings"),
        ({"holdout": 0.1}, "its data"),
        ({"validation": (X, Y)}, "its data"),
        ({"data": PARTS | {"d-01": PARTS["d-02"]}}, "its data"),
    ],
)
@pytest.mark.long
def test_checkpoint_mismatch_error_names_the_changed_arguments(
    tmp_path: Path, checkpoint: bytes, changes: dict[str, Any], words: str
) -> None:
    path = tmp_path / "kept"
    path.write_bytes(checkpoint)
    with pytest.raises(ConfigError, match=rf"{words}\. Repeat that call"):
        run(checkpoint=path, **changes)
    assert path.read_bytes() == checkpoint


@pytest.mark.long
def test_a_corrupt_file_and_an_unusable_path_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "kept"
    run(1, checkpoint=path)
    for content in (path.read_bytes()[:-1], b""):
        path.write_bytes(content)
        with pytest.raises(ConfigError, match="corrupt or is not a checkpoint"):
            run(1, checkpoint=path)
    for unusable in (tmp_path, path / "below a file"):
        with pytest.raises(ConfigError, match=r"checkpoint: .* cannot be"):
            run(1, checkpoint=unusable)


@pytest.mark.parametrize("settings", [{"server": HeavyBall()}, {"privacy": {"epsilon": 8.0, "participations": 5}}])
def test_settings_incompatible_with_checkpoints_are_rejected(tmp_path: Path, settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="`checkpoint` cannot be combined with"):
        run(checkpoint=tmp_path / "kept", **settings)


@pytest.mark.long
def test_simulate_command_reports_the_round_of_its_checkpoint(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["simulate", "digits", "digits", "--rounds=1", f"--checkpoint={tmp_path / 'kept'}"]
    assert app.run(command) == app.run(command) == 0
    printed = capsys.readouterr().out
    assert printed.count("round   1") == printed.count("which ends at round 1") == 1


@pytest.mark.long
def test_cooldown_survives_an_interruption_and_an_extension_cools_at_its_new_end(tmp_path: Path) -> None:
    def interrupt_round_8(row: dict[str, Any]) -> None:
        if row["round"] == 8:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(8, stop=interrupt_round_8, checkpoint=tmp_path / "kept")
    assert results(run(8, checkpoint=tmp_path / "kept")) == results(run(8))
    extended = run(12, checkpoint=tmp_path / "kept").history
    assert [row["step_factor"] for row in extended[5:]] == pytest.approx([1, 2 / 3, 1 / 3, 1, 3 / 4, 2 / 4, 1 / 4])


def import_digits(file=None, **options):
    built = imported(file or DIGITS_INT8.read_bytes(), **options)
    return Run(model=built.data, card=built.card)


@pytest.mark.long
def test_checkpoint_of_an_import_resumes_from_its_stored_model_after_the_importer_has_changed(tmp_path, monkeypatch):
    first, path = import_digits(), tmp_path / "kept"
    earlier = run(1, first, checkpoint=path)
    monkeypatch.setattr(importer, "IMPORTER_VERSION", importer.IMPORTER_VERSION + 1)
    rebuilt = import_digits(last_layers=1)
    assert rebuilt.sha256 != first.sha256

    trained = Run(model=changed(imported(DIGITS_INT8.read_bytes()), lambda weights: weights * 1.01), card=first.card)
    for other in (import_digits(earlier.to_tflite()), import_digits(batch_size=4), trained):
        with pytest.raises(ConfigError, match="its first model"):
            run(2, other, checkpoint=path)
    resumed = run(2, rebuilt, checkpoint=path)
    assert (resumed.card, results(resumed)) == (first.card, results(run(2, first)))
    assert not compare_run(resumed).problem
    assert not compare_run(run(3, rebuilt, checkpoint=path)).problem


@pytest.mark.long
@pytest.mark.parametrize("options", [{"last_layers": 1}, {"classes": 10}, {"clip": True}], ids=str)
def test_checkpoint_of_an_import_is_rejected_if_its_options_have_changed(tmp_path, options):
    run(1, import_digits(), checkpoint=tmp_path / "kept")
    with pytest.raises(ConfigError, match="its first model"):
        run(2, import_digits(**options), checkpoint=tmp_path / "kept")


@pytest.mark.long
def test_checkpoint_takes_another_file_of_the_same_architecture_only_from_another_builder(tmp_path, checkpoint):
    (path := tmp_path / "kept").write_bytes(checkpoint)
    other = as_run("digits", seed=7)
    with pytest.raises(ConfigError, match="its first model"):
        run(3, other, checkpoint=path)
    rebuilt = replace(other, card=replace(other.card, builder="fleetfed 99"))
    assert results(run(3, rebuilt, checkpoint=path)) == results(run(3))


def test_checkpoint_of_an_unknown_format_is_named_as_that_and_kept(tmp_path):
    content = msgpack.packb({"format": 2})
    (path := tmp_path / "kept").write_bytes(stored := hashlib.sha256(content).digest() + content)
    with pytest.raises(ConfigError, match=r"has format 2, .* Upgrade FleetFed"):
        run(1, checkpoint=path)
    assert path.read_bytes() == stored


def test_data_setting_of_a_later_release_changes_the_fingerprint_only_if_it_is_used():
    added = [("added", int, field(default=0, metadata=SPARSE))]
    later = make_dataclass("DataConfig", added, bases=(DataConfig,), frozen=True, kw_only=True)
    stored, unused, used = (fingerprint(None, [DataSource(each)]) for each in (DataConfig(), later(), later(added=1)))
    assert stored == unused != used


@pytest.mark.long
def test_an_earlier_releases_checkpoint_continues_although_a_log_is_divided_differently(tmp_path):
    log, path = write_log(tmp_path / "log.csv", numbered(np.arange(1500))), tmp_path / "kept"
    built = model("forecaster")

    def train(rounds, seed):
        data = partition(log, devices=5, model=built, seed=seed)
        return simulate(Run(model=built.data, card=built.card), data, rounds, checkpoint=path, progress=False)

    first = train(1, seed=1)
    with pytest.raises(ConfigError, match="in its data"):
        train(2, seed=2)
    stored = msgpack.unpackb(path.read_bytes()[32:])
    del stored["software"]
    path.write_bytes(hashlib.sha256(content := msgpack.packb(stored)).digest() + content)
    with pytest.warns(UserWarning, match="divided this data differently"):
        assert train(2, seed=2).history[0] == first.history[0]
