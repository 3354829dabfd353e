"""`Examples.offer` keeps a fair and bounded sample, and a device trains on exactly what was offered."""

import random
import sqlite3
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime

import numpy as np
import pytest
from ai_edge_litert.interpreter import Interpreter
from fleetfed_testing.deployed import DIGITS_INT8, imported
from fleetfed_testing.waiting import PATIENCE

from fleetfed.device import Examples
from fleetfed.device.serving import sample
from fleetfed.device.serving.sample import Limits, Offer
from fleetfed.device.serving.sampler import sampler_of
from fleetfed.sdk.data import datasets
from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError, DataError
from fleetfed.shared.model.ordinary.application import dequantize
from tests.shared.data.examples import X, card, write_image

DAY = 86_400
FLOATS = X.astype(np.float32)


@pytest.fixture
def clock(monkeypatch):
    now = [2e9]
    monkeypatch.setattr(time, "time", lambda: now[0])
    yield now
    settle()


def settle():
    for thread in threading.enumerate():
        if thread.name == "fleetfed-sample":
            thread.join()


def seeded(directory, **limits):
    examples = Examples(directory, **limits)
    sampler_of(str(directory))._random = random.Random(1).random
    return examples


def waiting(directory):
    settle()
    with closing(sqlite3.connect(directory / "examples.db")) as connection:
        return [offer.key for offer in sample.unlabeled(connection, time.time())]


def trained_on(directory, model):
    data = load(DataConfig(path=directory), model)
    return data.batch(np.arange(len(data)))


@pytest.mark.long
def test_int8_inputs_train_as_the_values_that_the_interpreter_sees(tmp_path):
    interpreter = Interpreter(model_content=DIGITS_INT8.read_bytes())
    (detail,) = interpreter.get_input_details()
    fed = np.random.default_rng(0).integers(-128, 128, (3, 1, 8, 8, 1)).astype(np.int8)
    examples = Examples(tmp_path)
    keys = [examples.offer(x) for x in fed]
    assert len(examples) == 0
    assert all(examples.label(key, label) for key, label in zip(keys, (4, 2, 7), strict=True))
    model = imported(DIGITS_INT8.read_bytes()).card
    stored_before = replace(model, inputs=(replace(model.inputs[0], quantized_dtype=""),))
    for each in (model, stored_before):
        x, y = trained_on(tmp_path, each)
        np.testing.assert_allclose(x, dequantize(fed[:, 0], detail), atol=1e-6)
        assert y.tolist() == [4, 2, 7]


@pytest.mark.parametrize(
    ("dtype", "described", "expected"),
    [
        ("uint8", {"quantized_range": (-2.0, 3.1), "quantized_dtype": "uint8"}, X[:2] * 0.02 - 2),
        ("int16", {"quantized_range": (-32.768, 32.767), "quantized_dtype": "int16"}, X[:2] * 0.001),
        ("uint8", {}, X[:2] / 255),
        ("float64", {}, X[:2]),
    ],
)
def test_each_dtype_gets_its_real_values(tmp_path, dtype, described, expected):
    examples = Examples(tmp_path)
    for x in X[:2]:
        examples.label(examples.offer(x.astype(dtype)[None, ..., None]), 1)
    np.testing.assert_allclose(trained_on(tmp_path, card(**described))[0][..., 0], expected, atol=1e-5)


def test_integers_of_an_unknown_quantization_and_a_second_preprocessing_are_refused(tmp_path):
    examples = Examples(tmp_path)
    examples.label(examples.offer(X[0].astype(np.int8)), 1)
    with pytest.raises(DataError, match="are int8, but the model's card has no such quantization"):
        trained_on(tmp_path, card())
    with pytest.raises(DataError, match=r"already what the model takes\. Remove `scale`"):
        load(DataConfig(path=tmp_path, scale=0.5), card())


@pytest.mark.parametrize("added", [X[0], FLOATS[0] / 255])
def test_offered_inputs_join_added_examples_with_weights_and_class_indices(tmp_path, added):
    examples = Examples(tmp_path)
    examples.add(added, 0, weight=2)
    examples.label(examples.offer(FLOATS[1].reshape(1, 2, 2, 1) / 255), "b")
    examples.add(added, 2, weight=2)
    x, y = trained_on(tmp_path, card(class_names=("a", "b", "c")))
    np.testing.assert_allclose(x[..., 0], X[[0, 1, 0]] / 255, rtol=1e-6)
    assert y.tolist() == [0, 1, 2]
    examples.label(examples.offer(FLOATS[1]), 1)
    with pytest.raises(ConfigError, match="Convert it"):
        examples.add(X[0].astype(np.int16), 0, weight=1)


def test_an_input_expires_no_later_than_its_example_would(tmp_path, clock):
    examples = Examples(tmp_path, keep_days=7)
    key = examples.offer(X[0])
    clock[0] += 8 * DAY
    assert not examples.label(key, 0)


@pytest.mark.long
def test_a_child_that_is_forked_during_a_write_has_its_own_sample(tmp_path):
    program = """
import os, time
from fleetfed.device import Examples
examples = Examples(".")
for number in range(8):
    examples.offer([1])
    time.sleep(number / 2000)
    if not os.fork():
        os._exit(not examples.label(examples.offer([2]), 1))
    assert not os.wait()[1]
print(len(examples))
"""
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, timeout=PATIENCE) == b"8\n"


def test_a_store_and_picture_files_are_pooled_in_one_unit(tmp_path):
    examples = Examples(tmp_path / "one")
    for number in range(5):
        examples.label(examples.offer(np.ones((1, 2, 2, 1), np.float32)), 1)
        write_image(tmp_path / f"two/1/{number}.png", np.full((2, 2), 255, np.uint8))
    partition = datasets.load(str(tmp_path), datasets.PartitionConfig(devices=2), card())
    assert partition.validation.x.ravel().tolist() == [1] * 8


@pytest.mark.parametrize("per_day", [[40] * 45, [2000] + [10] * 33, [10] * 35 + [100] * 10])
def test_each_input_of_the_last_30_days_has_the_same_chance(per_day):
    limits, rng = Limits(size=10), random.Random(0)
    times = [(day + number / count) * DAY for day, count in enumerate(per_day) for number in range(count)]
    stored, everything = [], []
    for now in times:
        offer = Offer(str(now), now, rng.random(), 1)
        everything.append(offer)
        stored = [each for each in stored if each.time >= now - limits.seconds]
        if offer.rank < limits.threshold(stored, now):
            stored = list(limits.to_store([*stored, offer], now))
        assert len(stored) <= 6 * limits.size
    recent = [offer for offer in everything if offer.time >= times[-1] - limits.seconds]
    assert limits.lowest(stored) == limits.lowest(recent)


@pytest.mark.long
def test_sample_is_bounded_in_count_and_bytes_and_outlasts_the_process(tmp_path):
    program = (
        "import numpy; from fleetfed.device import Examples; examples = Examples('.', sample_size=5)\n"
        "print(*filter(None, (examples.offer(numpy.full(4, n, 'f4')) for n in range(300))))"
    )
    printed = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, capture_output=True, text=True)
    kept = waiting(tmp_path)
    assert len(kept) == 5
    examples = Examples(tmp_path)
    assert Counter(examples.label(key, "a") for key in printed.stdout.split())[True] == 5
    large = seeded(tmp_path / "large", sample_mib=7)
    for _ in range(40):
        large.offer(np.zeros(300_000, np.uint8))
    assert len(waiting(tmp_path / "large")) == 3


def test_an_offer_that_is_not_kept_writes_nothing(tmp_path, clock):
    examples = seeded(tmp_path, sample_size=2)
    for _ in range(50):
        examples.offer(FLOATS[0])
    settle()
    before = (tmp_path / "examples.db").read_bytes()
    sampler_of(str(tmp_path))._random = lambda: 0.9
    for _ in range(3):
        clock[0] += 1000
        assert examples.offer(FLOATS[0]) is None
    settle()
    assert (tmp_path / "examples.db").read_bytes() == before


def test_unlabeled_inputs_expire_and_labeled_ones_stay(tmp_path, clock):
    examples = Examples(tmp_path)
    secret = np.frombuffer(b"private!" * 8, np.uint8)
    labeled, unlabeled = examples.offer(np.zeros_like(secret)), examples.offer(secret)
    examples.label(labeled, "a")
    clock[0] += 29 * DAY
    assert waiting(tmp_path) == [unlabeled]
    clock[0] += 2 * DAY
    assert not examples.label(unlabeled, "a")
    clock[0] += 3600
    assert examples.counts() == {"a": 1}
    assert b"private!" not in (tmp_path / "examples.db").read_bytes()


@pytest.mark.parametrize("condition", [{}, {"since": datetime.fromtimestamp(2e9, UTC)}, {"label": "a"}])
def test_forget_erases_inputs_and_previews(tmp_path, clock, condition):
    examples = Examples(tmp_path)
    secret = np.frombuffer(b"private!" * 8, np.uint8).reshape(8, 8)
    clock[0] -= 10
    earlier = examples.offer(np.zeros_like(secret))
    clock[0] += 20
    examples.label(examples.offer(secret, preview=secret), "a")
    if "label" not in condition:
        examples.offer(secret)
    assert examples.forget(**condition) == 1
    assert waiting(tmp_path) == ([earlier] if condition else [])
    assert b"private!" not in (tmp_path / "examples.db").read_bytes()


def test_a_device_sees_a_correction_but_no_offer(tmp_path):
    examples, config = Examples(tmp_path), DataConfig(path=tmp_path)
    key = examples.offer(FLOATS[0])
    examples.label(key, 1)
    stamp = sources.stamp(config)
    examples.offer(FLOATS[1])
    settle()
    assert sources.stamp(config) == stamp
    assert examples.label(key, 2)
    assert sources.stamp(config) != stamp
    assert examples.counts() == {2: 1}
    assert not examples.label(None, 2)


def test_a_locked_store_neither_raises_nor_loses_the_input(tmp_path):
    Examples(tmp_path)
    with closing(sqlite3.connect(tmp_path / "examples.db", isolation_level=None)) as other:
        other.execute("BEGIN EXCLUSIVE")
        examples = Examples(tmp_path, sample_size=1)
        keys = [examples.offer(x) for x in FLOATS]
    assert sum(examples.label(key, 0) for key in keys) == 1


@pytest.mark.long
def test_a_full_disk_and_invalid_inputs_are_only_logged(tmp_path):
    program = """
import logging, numpy, resource, signal
from fleetfed.device import Examples
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
examples = Examples(".")
print(bool(examples.offer(numpy.zeros(4))), examples.offer([numpy.nan]), examples.offer("text"))
print(examples.offer({0: [1]}), bool(examples.offer([1], 2)))
"""
    result = subprocess.run([sys.executable, "-B", "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (0, "True None None\nNone True\n")
    for warning in ("wait in memory", "contains NaN", "not an array of numbers", "preview: expected"):
        assert warning in result.stderr


def test_a_store_does_not_hide_labeled_pictures(tmp_path):
    write_image(tmp_path / "cat/1.png", X[0])
    with pytest.raises(ConfigError, match="a directory of its own"):
        Examples(tmp_path)
