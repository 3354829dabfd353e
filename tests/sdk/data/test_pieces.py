"""Simulations and local fleets share no row between any training and any held-out or validation examples."""

from __future__ import annotations

import pickle

import numpy as np
import pytest
from fleetfed_testing.cut_examples import CLIP, numbered, rows_in, samples_in, write_recording
from fleetfed_testing.pumps import model, write_log

from fleetfed.device.training.data import TrainingData
from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.datasets import PartitionConfig
from fleetfed.sdk.data.sources import DataSource, partition
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from tests.shared.data.examples import card

SOUNDS = card(shape=(CLIP,), class_names=("dog", "cat", "bird"))
SCHEMES = ["dirichlet", "shards", "iid"]


def sides_of(sources, model_card):
    """Return the inputs that the devices train on, and those that they hold out."""
    parts = [TrainingData(source.config, arrays=source.arrays).read(model_card) for source in sources]
    return [np.concatenate([part.x for part in side]) for side in zip(*parts, strict=True)]


def as_files(data, directory):
    for number, examples in enumerate(data.devices):
        examples.save(directory / f"{number}.npz")
        yield DataSource(DataConfig(path=directory / f"{number}.npz"))


def assert_disjoint(*sets):
    assert all(sets)
    assert len(set.union(*sets)) == sum(map(len, sets))


@pytest.mark.long_cases
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("seed", range(3))
def test_one_log_is_divided_among_validation_and_devices(tmp_path, scheme, seed):
    log = write_log(tmp_path / "log.csv", numbered(np.arange(1500)))
    forecaster = model("forecaster").card
    data = datasets.load(str(log), PartitionConfig(devices=4, scheme=scheme, seed=seed), forecaster)
    in_memory = [DataSource(DataConfig(), examples.arrays) for examples in data.devices]
    for sources in (in_memory, as_files(data, tmp_path)):
        training, held_out = sides_of(sources, forecaster)
        assert_disjoint(rows_in(training), rows_in(held_out), rows_in(data.validation.x))
        assert len(training) > 600


@pytest.mark.long_cases
@pytest.mark.parametrize("scheme", SCHEMES)
def test_partition_gives_workers_whole_stretches(tmp_path, scheme):
    log = write_log(tmp_path / "log.csv", numbered(np.arange(1500)))
    built = model("forecaster")
    devices = pickle.loads(pickle.dumps(partition(log, devices=3, by=scheme, model=built)))
    sources = [DataSource.of(data, DataConfig(), name=name) for name, data in devices.items()]
    assert_disjoint(*map(rows_in, sides_of(sources, built.card)))


def test_a_log_that_is_too_short_for_the_devices_is_rejected(tmp_path):
    log = write_log(tmp_path / "log.csv", numbered(np.arange(60)))
    with pytest.raises(ConfigError, match="too short to give 5 devices two parts each"):
        partition(log, devices=5, model=model("forecaster"))


@pytest.mark.parametrize("is_per_device", [False, True])
def test_no_recording_is_divided_among_devices_or_validation(tmp_path, is_per_device):
    for number in range(48):
        directory = tmp_path / "sounds" / (f"room-{number % 3}" if is_per_device else "")
        write_recording(directory / ("dog", "cat")[number % 2] / f"{number}.wav", number, clips=5)
    data = datasets.load(str(tmp_path / "sounds"), PartitionConfig(devices=3), SOUNDS)
    parts = [*data.devices, data.validation]
    assert_disjoint(*({sample // 100 for sample in samples_in(part.x)} for part in parts))
    assert sum(map(len, parts)) == 48 * 5


def test_wrist_recordings_are_held_out_whole():
    numbers = np.arange(60)
    arrays = {
        "samples": np.repeat(numbers, 3 * 400).reshape(-1, 3).astype(np.uint8),
        "lengths": np.full(60, 400),
        "activity": numbers % 2,
        "volunteer": numbers % 3,
    }
    arrays["samples"][:, 1] = np.arange(60 * 400) % 63
    data = datasets.partition_by_volunteer(arrays, PartitionConfig(devices=3), np.random.default_rng(0))
    sets = sides_of([DataSource(DataConfig(), examples.arrays) for examples in data.devices], None)
    assert_disjoint(*(set(x[..., 0].flat) for x in (*sets, data.validation.x)))
