"""What an application stores is what the device reads."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.device_driver import answer
from fleetfed_testing.device_site import CARD, Site

from fleetfed.device import Examples
from fleetfed.device.config import ReadyConfig
from fleetfed.device.participation.readiness import Conditions
from fleetfed.device.storage.records import AnswerOutcome
from fleetfed.device.training.data import TrainingData
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.errors import ConfigError, DataError, DataProblem, StorageError
from tests.shared.data.examples import TWO, X, card, detector

DAY = 86_400


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1e9]
    monkeypatch.setattr(time, "time", lambda: now[0])
    return now


def numbers(directory: Path) -> list[int]:
    """The first value of each example that a device reads."""
    return load(DataConfig(path=directory)).x[:, 0].astype(int).tolist()


def test_stored_examples_load_with_class_indices_and_scaled_uint8_values(tmp_path: Path) -> None:
    examples = Examples(tmp_path / "new")
    examples.add(X[0], "sun")
    examples.extend(X[1:3], ["rain", "thunderstorm"])
    examples.extend(X[:0], [])
    data = load(DataConfig(path=tmp_path / "new"), card(class_names=("rain", "thunderstorm", "sun")))
    x, y = data.batch(np.arange(3))
    np.testing.assert_allclose(x[..., 0], X[:3] / 255, rtol=1e-6)
    assert y.tolist() == [2, 0, 1]
    assert (len(examples), examples.counts()) == (3, {"sun": 1, "rain": 1, "thunderstorm": 1})
    assert not [
        path
        for path in (tmp_path / "new", tmp_path / "new" / example_store.DATABASE_FILE_NAME)
        if path.stat().st_mode & 0o007
    ]


def test_examples_may_have_several_inputs_array_targets_or_no_label(tmp_path: Path) -> None:
    Examples(tmp_path / "two").add({"image": np.ones((2, 2)), "word": [7]}, 2)
    data = load(DataConfig(path=tmp_path / "two"), replace(card(), inputs=TWO))
    assert (data.x["word"].tolist(), data.y.tolist()) == ([[7]], [2])
    Examples(tmp_path / "box").add([1, 2], [0.5, 0.25])
    assert load(DataConfig(path=tmp_path / "box")).y.tolist() == [[0.5, 0.25]]
    unlabeled = Examples(tmp_path / "none")
    unlabeled.add([1, 2])
    unlabeled.add([1.5, 2])
    assert load(DataConfig(path=tmp_path / "none")).y.shape == (2, 0)


def test_examples_may_have_several_targets_and_a_weight(tmp_path: Path) -> None:
    examples = Examples(tmp_path, keep_per_class=1)
    for number, name in enumerate(("cone", "cone", "pallet")):
        examples.add([number], {"box": [number, 1], "label": name}, weight=number / 2)
    data = load(DataConfig(path=tmp_path), detector((1,)))
    assert (data.y["label"].tolist(), data.y["box"].tolist()) == ([1, 0], [[1, 1], [2, 1]])
    np.testing.assert_array_equal(data.weights(np.arange(2)), [0.5, 1])
    assert len(load(DataConfig(path=tmp_path))) == 2, "before the device has a model"


@pytest.mark.parametrize(
    ("x", "label", "message"),
    [
        ([1, 2, 3], "a", r"have x: float32 \(2,\), y: str \(\), but the new one has x: float32 \(3,\)"),
        (np.ones(2, np.uint8), "a", "new one has x: uint8"),
        ([1, 2], 0.5, "new one has .*y: float32"),
        ([1, 2], None, r"new one has x: float32 \(2,\)\. "),
        ([1, np.nan], "a", "x contains NaN"),
        ([1, 1e300], "a", "too large"),
        ([1, [2, 3]], "a", "not an array of numbers"),
        ("text", "a", "not an array of numbers"),
        ([1, 2], -1, "class index of 0 or more, got -1.*as a float"),
        ([1, 2], " ", "expected numbers or one class name"),
    ],
)
def test_invalid_example_is_rejected_and_the_store_is_unchanged(
    tmp_path: Path, x: Any, label: Any, message: str
) -> None:
    examples = Examples(tmp_path)
    examples.add([0, 0], "a")
    with pytest.raises(ConfigError, match=message):
        examples.add(x, label)
    assert numbers(tmp_path) == [0]


def test_a_batch_is_stored_completely_or_not_at_all(tmp_path: Path) -> None:
    examples = Examples(tmp_path)
    with pytest.raises(ConfigError, match="NaN"):
        examples.extend([[1.0], [np.nan]])
    with pytest.raises(ConfigError, match="one entry per example"):
        examples.extend([[1], [2]], "a")
    with pytest.raises(DataError, match="has no examples") as caught:
        numbers(tmp_path)
    assert caught.value.problem is DataProblem.MISSING


def test_a_frequent_class_does_not_displace_a_rare_one(tmp_path: Path) -> None:
    examples = Examples(tmp_path, keep=5, keep_per_class=3)
    examples.add([0], "fall")
    for number in range(1, 10):
        examples.add([number], "walk")
    assert numbers(tmp_path) == [0, 7, 8, 9]
    Examples(tmp_path).extend([[10], [11]], ["run", "run"])
    assert numbers(tmp_path) == [7, 8, 9, 10, 11], "the limits were saved"
    Examples(tmp_path, keep_per_class=1)
    assert numbers(tmp_path) == [9, 11]
    with pytest.raises(ConfigError, match="keep = -1"):
        Examples(tmp_path, keep=-1)


def test_examples_expire_even_if_the_application_has_stopped(tmp_path: Path, clock: list[float]) -> None:
    examples, data = Examples(tmp_path, keep_days=2), TrainingData(DataConfig(path=tmp_path, holdout=0))
    for number in range(2):
        examples.add([number])
        clock[0] += DAY
    assert len(data.read(None)[0]) == 2
    clock[0] += 1
    assert data.read(None)[0].x.tolist() == [[1]]
    Examples(tmp_path)
    clock[0] += 3600
    Examples(tmp_path)
    clock[0] -= 2 * DAY
    assert numbers(tmp_path) == [1], "the other one was deleted"


def test_forget_erases_matching_examples_from_disk(tmp_path: Path, clock: list[float]) -> None:
    examples, days = Examples(tmp_path), [datetime.fromtimestamp(clock[0] + day * DAY, UTC) for day in range(4)]
    for day in range(4):
        examples.extend(np.full((2, 3000), day + 0.123), [0, 1])
        clock[0] += DAY

    def has_trace(day: int) -> bool:
        return any(np.full(4, day + 0.123, np.float32).tobytes() in path.read_bytes() for path in tmp_path.iterdir())

    assert examples.forget(before=days[1]) == 2
    assert examples.forget(since=days[2], before=days[3], label=0) == 1
    assert examples.forget(label=1) == 3
    assert numbers(tmp_path) == [1, 3]
    assert [has_trace(day) for day in range(4)] == [False, True, False, True]
    assert examples.forget() == 2
    examples.add([1, 2], "another form")


def test_full_store_counts_new_examples_and_never_holds_out_trained_ones(tmp_path: Path) -> None:
    # The name that applications are likely to choose within the state directory.
    config = DataConfig(path=tmp_path / "examples")
    examples, data, trained = Examples(tmp_path / "examples", keep=500), TrainingData(config), set[float]()
    conditions = Conditions(ReadyConfig(new_examples=50), config, tmp_path, clock=lambda: 0)
    examples.extend(np.arange(-500, 0)[:, None])
    for round_ in range(1, 12):
        assert conditions.check().detail == ""
        conditions.on_training_started(round_)
        training, holdout = data.read(None)
        trained.update(training.x[:, 0])
        assert (len(training) + len(holdout), trained & set(holdout.x[:, 0])) == (500, set())
        conditions.on_update_made(round_)
        conditions.settle([answer(round_, outcome=AnswerOutcome.ACCEPTED, version=2)])
        examples.extend(50 * round_ + np.arange(49)[:, None])
        assert conditions.check().detail.endswith("(found 49, need 50)")
        examples.add([50 * round_ + 49])
    assert len(trained) > 700


@pytest.mark.long
def test_running_device_trains_on_examples_added_by_the_application(site: Site) -> None:
    examples, rng = Examples(site.directory / "examples"), np.random.default_rng(1)
    site.publish_model()
    site.thread(text='[data]\npath = "examples"\nholdout = 0')
    site.wait_status(lambda status: "has no examples" in str(status))
    for number in (1, 2):
        examples.extend(rng.random((20, *CARD.input_shape)), rng.integers(0, 10, 20))
        site.next_plan()
        site.update(number)
    status = site.wait_status(lambda status: sum("weight" in each for each in status["rounds"]) == 2)
    assert sorted(each["weight"] for each in status["rounds"]) == [20, 40]


WRITER = """
import itertools, sys
import numpy as np
from fleetfed.device import Examples
examples = Examples(sys.argv[1], keep=40)
for number in itertools.count(int(sys.argv[2])):
    examples.extend(np.full((2, 20_000), number))
    print(number, flush=True)
"""


@pytest.mark.long
def test_killed_writer_loses_no_committed_examples_during_concurrent_reads(tmp_path: Path) -> None:
    for start in (0, 1000):
        command = [sys.executable, "-c", WRITER, str(tmp_path), str(start)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            try:
                for _ in range(25):
                    stored = int(writer.stdout.readline())
                    x = load(DataConfig(path=tmp_path)).x
                    assert (x == x[:, :1]).all()
            finally:
                writer.kill()
            stored = max([stored, *map(int, writer.stdout)])
        found = numbers(tmp_path)
        assert found[-1] in (stored, stored + 1)
        assert found == np.repeat(np.arange(found[-1] - 19, found[-1] + 1), 2).tolist()


def cut_power(directory: Path, copy: Path) -> None:
    """Copy a store while a transaction has overwritten a part of its file."""
    with closing(sqlite3.connect(directory / example_store.DATABASE_FILE_NAME)) as connection:
        before = (directory / example_store.DATABASE_FILE_NAME).read_bytes()
        connection.execute("PRAGMA cache_size = 1")
        connection.execute("UPDATE examples SET arrays = zeroblob(length(arrays))")
        assert (directory / example_store.DATABASE_FILE_NAME).read_bytes() != before
        shutil.copytree(directory, copy)


def test_a_half_written_transaction_is_rolled_back(tmp_path: Path) -> None:
    Examples(tmp_path / "before").extend(np.arange(50)[:, None] + np.zeros(2000))
    cut_power(tmp_path / "before", tmp_path / "after")
    assert numbers(tmp_path / "after") == list(range(50))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
@pytest.mark.long
def test_a_device_needs_only_read_access_through_the_group() -> None:
    def read_as_member_of(group: int, directory: Path) -> str:
        program = (
            "import os, pathlib, sys; from fleetfed.shared.data import config, dataset\n"
            f"os.setgroups([]); os.setgid({group}); os.setuid(65534)\n"
            "print(len(dataset.load(config.DataConfig(path=pathlib.Path(sys.argv[1])))))"
        )
        done = subprocess.run([sys.executable, "-c", program, directory], capture_output=True, text=True)
        return (done.stdout or done.stderr).splitlines()[-1]

    with tempfile.TemporaryDirectory() as name:
        before, after = Path(name, "before"), Path(name, "after")
        Path(name).chmod(0o755)
        Examples(before).extend(np.ones((50, 2000)))
        assert read_as_member_of(os.getgid(), before) == "50"
        assert "DataError" in read_as_member_of(65534, before)
        cut_power(before, after)
        assert "Start it again" in read_as_member_of(os.getgid(), after)
        Examples(after)
        assert read_as_member_of(os.getgid(), after) == "50"


def test_corrupt_store_raises_errors_in_both_writer_and_reader(tmp_path: Path) -> None:
    examples = Examples(tmp_path)
    (tmp_path / example_store.DATABASE_FILE_NAME).write_bytes(b"garbage" * 1000)
    with pytest.raises(StorageError, match="rename the directory"):
        examples.add([1])
    with pytest.raises(DataError, match="rename the directory"):
        TrainingData(DataConfig(path=tmp_path)).read(None)


@pytest.mark.parametrize("labels", [[[0], [1], [1], [1]], np.eye(2, dtype=np.uint8)[[0, 1, 1, 1]]])
def test_index_columns_and_one_hot_labels_are_treated_as_classes(tmp_path: Path, labels: Any) -> None:
    examples = Examples(tmp_path, keep_per_class=2)
    examples.extend(X[:4], labels)
    assert (examples.counts(), examples.forget(label=1)) == ({0: 1, 1: 2}, 2)


def test_per_class_options_warn_or_fail_without_class_labels(tmp_path: Path) -> None:
    examples = Examples(tmp_path, keep_per_class=2)
    with pytest.warns(UserWarning, match="keep_per_class"):
        examples.add([1], -1.0)
    with pytest.raises(ConfigError, match="no class"):
        examples.forget(label=1)


def test_forget_accepts_dates_and_invalid_store_arguments_are_rejected(tmp_path: Path) -> None:
    examples = Examples(tmp_path)
    examples.add([1], 0, weight=0)
    for weight in (-1, np.nan):
        with pytest.raises(ConfigError, match="weight"):
            examples.add([1], 0, weight=weight)
    wrong: Any
    for wrong in ({"before": 0}, {"since": "2020-01-01"}, {"label": [0, 1]}):
        with pytest.raises(ConfigError, match="expected a"):
            examples.forget(**wrong)
    wrong = timedelta(days=1)
    with pytest.raises(ConfigError, match="keep_days"):
        Examples(tmp_path, keep_days=wrong)
    assert (examples.forget(before=date(2020, 1, 1)), examples.forget(since=date(2020, 1, 1))) == (0, 1)


@pytest.mark.usefixtures("no_umask")
@pytest.mark.parametrize(
    ("umask", "directory_mode", "file_mode"), [(0, 0o755, 0o640), (0o077, 0o755, 0o600), (0o077, 0o2750, 0o640)]
)
def test_store_is_closed_to_others_and_open_to_the_group_of_a_shared_directory(
    tmp_path: Path, umask: int, directory_mode: int, file_mode: int
) -> None:
    tmp_path.chmod(directory_mode)
    os.umask(umask)
    Examples(tmp_path).add([1])
    assert (tmp_path / example_store.DATABASE_FILE_NAME).stat().st_mode & 0o777 == file_mode
