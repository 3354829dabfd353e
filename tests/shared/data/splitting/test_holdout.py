"""Windows and clips that FleetFed cuts share no row between training and held-out examples."""

from __future__ import annotations

import shutil

import numpy as np
import pytest
from fleetfed_testing.cut_examples import CLIP, numbered, rows_in, samples_in, write_recording
from fleetfed_testing.pumps import START, WINDOW, model, write_log

from fleetfed.device.training.data import TrainingData
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset, load, of_machines, split
from fleetfed.shared.data.readings.examples import choose_windows
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.readings.recording import READING_DTYPE, Recording, Stretch
from fleetfed.shared.errors import DataError, DataProblem
from tests.shared.data.examples import card

SEEDS = range(8)
SOUNDS = card(shape=(CLIP,), class_names=("dog", "cat", "bird"))


def machine(kind, rows, labels=(), *, number=0, most=10_000):
    """Return the windows of a machine that has readings in these rows."""
    rows = np.asarray(rows)
    columns = zip(("flow", "current"), numbered(rows, number).T, strict=True)
    readings = {name: np.rec.fromarrays([START + rows, column], dtype=READING_DTYPE) for name, column in columns}
    stretches = [Stretch(START + since, START + before, label) for since, before, label in labels]
    return choose_windows(Recording(readings, stretches), model(kind).card, most, Skipped())


def sides(kind, *machines, seed=0, holdout=0.2):
    return split(of_machines(machines, model(kind).card), holdout=holdout, seed=seed)


def ends(part):
    """Return the last row of each window."""
    return rows_in(part.x[:, -1])


def alternating(lengths):
    edges = np.cumsum([0, *lengths]).tolist()
    return [(edges[n], edges[n + 1], ("normal", "worn")[n % 2]) for n in range(len(lengths))]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["classifier", "forecaster", "detector"])
def test_no_row_is_on_both_sides_and_something_is_held_out_if_two_windows_are_separate(kind):
    for seed in range(60):
        rng = np.random.default_rng(seed)
        machines = []
        for number in range(rng.integers(1, 4)):
            length = int(rng.choice([12, 20, 60, 300, 2000]))
            rows = np.arange(length) + 20 * np.cumsum(rng.random(length) < 0.01)
            spans = np.sort(rng.integers(0, rows[-1] + 2, (rng.integers(0, 12), 2))).tolist()
            labels = [(0, length, "normal")] + [(*span, str(rng.choice(["normal", "worn"]))) for span in spans]
            most = int(rng.choice([40, 2000]))
            machines.append(machine(kind, rows, labels if kind == "classifier" else (), number=number, most=most))
        machines = [each for each in machines if len(each.x)]
        if not machines:
            continue
        training, held_out = sides(kind, *machines, seed=seed, holdout=rng.choice([0.01, 0.1, 0.2, 0.5, 0.9]))
        targets = [part.y[:, None] if kind == "forecaster" else part.x for part in (training, held_out)]
        assert (rows_in(training.x) | rows_in(targets[0])).isdisjoint(rows_in(held_out.x) | rows_in(targets[1])), seed
        assert len(training), seed
        if any(each.places["first"].max() > each.places["last"].min() for each in machines):
            assert len(held_out), seed


@pytest.mark.parametrize("seed", SEEDS)
def test_stretches_are_held_out_whole_and_each_class_is_on_both_sides(seed):
    labels = alternating(np.random.default_rng(seed).integers(30, 120, 4 + 3 * seed))
    examples = machine("classifier", range(labels[-1][1]), labels)
    training, held_out = sides("classifier", examples, seed=seed)
    held_rows = rows_in(held_out.x)
    assert all(len(held_rows & set(range(since, before))) in (0, before - since) for since, before, _ in labels)
    assert len(training) + len(held_out) == len(examples.x)
    assert set(training.y) == set(held_out.y) == {0, 1}
    assert len(training) >= 0.4 * len(examples.x)


def test_a_gap_or_a_repeated_label_does_not_divide_a_stretch():
    labels = [(0, 100, "normal"), (100, 200, "worn"), (200, 250, "normal"), (250, 300, "ok")]
    examples = machine("classifier", np.r_[:220, 235:300], labels)
    for seed in SEEDS:
        training, held_out = sides("classifier", examples, seed=seed)
        assert max(ends(training)) < 200
        assert {210, 245, 290} <= ends(held_out)


@pytest.mark.long_cases
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("length", [40, 100, 600])
def test_the_only_fault_trains_and_is_scored(seed, length):
    examples = machine("classifier", range(300 + length), alternating([300, length]))
    training, held_out = sides("classifier", examples, seed=seed)
    assert training.y.sum() >= examples.y.sum() / 2
    assert set(held_out.y) == {0, 1}


@pytest.mark.parametrize(
    "lengths", [(300, 2 * WINDOW), (300, WINDOW), (2 * WINDOW, 2 * WINDOW + 2), (WINDOW, WINDOW + 2)]
)
def test_a_brief_fault_trains_whole_and_normal_windows_are_held_out(lengths):
    examples = machine("classifier", range(sum(lengths)), alternating(lengths))
    training, held_out = sides("classifier", examples)
    assert (training.y.sum(), set(held_out.y)) == (examples.y.sum(), {0})


def test_a_stretch_with_nearly_all_of_its_class_is_cut_like_a_lone_one():
    examples = machine("classifier", range(2060), alternating([10, 50, 2000]))
    training, held_out = sides("classifier", examples)
    assert 200 < np.count_nonzero(held_out.y == 0) < 400
    assert len(training) > 1400


@pytest.mark.long_cases
@pytest.mark.parametrize("seed", SEEDS)
def test_a_new_stretch_never_moves_a_window_that_has_trained_to_the_held_out_side(seed):
    labels = alternating([80] * 16)
    trained = set()
    for count in range(1, len(labels) + 1):
        training, held_out = sides("classifier", machine("classifier", range(80 * count), labels[:count]), seed=seed)
        assert trained.isdisjoint(rows_in(held_out.x))
        trained |= rows_in(training.x)


@pytest.mark.parametrize("kind", ["classifier", "forecaster", "detector"])
@pytest.mark.parametrize("seed", range(3))
def test_blocks_of_time_keep_their_side_as_readings_arrive_and_expire(kind, seed):
    labels = [(0, 10_000, "normal")]
    earlier = sides(kind, machine(kind, range(1500), labels), seed=seed)
    later = sides(kind, machine(kind, range(333, 1900), labels), seed=seed)
    common = set(range(350, 1490))
    assert [ends(part) & common for part in earlier] == [ends(part) & common for part in later]
    assert [len(part) / 1500 for part in earlier] == pytest.approx([0.73, 0.13], abs=0.04)


def test_an_expiring_stretch_moves_no_other():
    labels = alternating([80] * 40)
    _, earlier = sides("classifier", machine("classifier", range(3200), labels))
    _, later = sides("classifier", machine("classifier", range(40, 3200), labels))
    assert ends(earlier) == ends(later)


def test_a_device_whose_windows_all_overlap_waits_for_more(tmp_path):
    def read(count, kind="classifier", **settings):
        log = write_log(tmp_path / "log.csv", numbered(np.arange(count)), ["normal"] * count)
        return [len(part) for part in TrainingData(DataConfig(path=log, **settings)).read(model(kind).card)]

    with pytest.raises(DataError, match="all windows overlap") as caught:
        read(2 * WINDOW - 1)
    assert caught.value.problem is DataProblem.TOO_FEW
    assert read(2 * WINDOW) == [1, 1]
    assert read(2 * WINDOW - 1, holdout=0) == read(2 * WINDOW - 1, "detector") == [WINDOW, 0]


def sound_sides(directory, seed=0, **settings):
    return split(load(DataConfig(path=directory, **settings), SOUNDS), holdout=0.2, seed=seed)


def recordings_in(part):
    return {sample // 100 for sample in samples_in(part.x)}


def reversed_clips(x, y):
    return x[:, ::-1], y


@pytest.mark.long_cases
@pytest.mark.parametrize("settings", [{}, {"processing": f"{__name__}:reversed_clips", "shape": (CLIP,)}])
def test_recordings_are_held_out_whole(tmp_path, settings):
    for number in range(12):
        write_recording(tmp_path / ("dog", "cat")[number % 2] / f"{number}.wav", number, clips=2 + number)
    for seed in SEEDS:
        training, held_out = sound_sides(tmp_path, seed, **settings)
        assert recordings_in(training).isdisjoint(recordings_in(held_out))
        assert set(training.y) == set(held_out.y) == {0, 1}


def test_a_recording_keeps_its_side_when_it_is_renamed_continued_or_copied(tmp_path):
    for number in range(20):
        write_recording(tmp_path / f"dog/{number}.wav", number, clips=5, silence=CLIP)
    before = recordings_in(sound_sides(tmp_path)[1])
    assert 1 < len(before) < 10
    for number in range(20):
        (tmp_path / f"dog/{number}.wav").unlink()
        path = write_recording(tmp_path / f"dog/new-{number}.wav", number, clips=6, silence=CLIP)
        shutil.copy(path, tmp_path / f"dog/copy-{number}.wav")
    training, held_out = sound_sides(tmp_path)
    assert recordings_in(held_out) == before
    assert before.isdisjoint(recordings_in(training))


def test_the_only_recording_of_a_class_is_cut_in_time(tmp_path):
    write_recording(tmp_path / "dog/a.wav", 0, clips=20)
    write_recording(tmp_path / "cat/a.wav", 1, clips=2)
    training, held_out = sound_sides(tmp_path)
    assert set(training.y) == set(held_out.y) == {0, 1}
    assert samples_in(training.x).isdisjoint(samples_in(held_out.x))


@pytest.mark.parametrize("has_long_recording", [False, True])
def test_a_file_with_one_clip_is_drawn_by_its_content(tmp_path, has_long_recording):
    for number in range(40):
        write_recording(tmp_path / f"dog/{number}.wav", number, clips=1)
    data = load(DataConfig(path=tmp_path), SOUNDS)
    _, expected = split(Dataset(data.x, data.y), holdout=0.2, seed=0)
    if has_long_recording:
        write_recording(tmp_path / "dog/long.wav", 40, clips=20)
    assert recordings_in(sound_sides(tmp_path)[1]) == recordings_in(expected)


@pytest.mark.parametrize("places", [np.zeros(4), machine("detector", range(WINDOW)).places])
def test_an_archive_whose_places_do_not_fit_is_rejected(tmp_path, places):
    np.savez(tmp_path / "data.npz", x=np.zeros((4, CLIP)), y=np.zeros(4), fleetfed_places=places)
    with pytest.raises(DataError, match="fleetfed_places does not match the examples"):
        load(DataConfig(path=tmp_path / "data.npz"), SOUNDS)
