"""A device decodes each file once, keeps no copy of a deleted one, and reads outside its training time."""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import pretrained
from fleetfed_testing.device_site import Site
from fleetfed_testing.waiting import eventually

from fleetfed.device import Examples
from fleetfed.device.training import caches
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats.folders import pictures
from fleetfed.shared.wire.messages import READING_DATA, Training
from tests.shared.data.examples import card, write_image

SLOW_SENSOR = """
import pathlib, time, numpy
def read():
    here = pathlib.Path(__file__).parent
    while (here / "slow").exists():
        time.sleep(0.01)
    data = numpy.load(here / "data.npz")
    return data["x"], numpy.r_[77, data["y"][1:]]
"""


def photograph(directory: Path, *numbers: int) -> None:
    for n in numbers:
        write_image(directory / f"photos/0/{n}.png", np.full((4, 4), n, np.uint8))
        os.utime(directory / f"photos/0/{n}.png", (n, n))


def test_only_new_files_are_decoded_and_the_cache_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, stretch, cache = list[object](), pictures._fit_upright, tmp_path / "cache"
    config = DataConfig(path=tmp_path / "photos", cache=cache, max_examples=4)

    def counted(image: Any, *arguments: Any, **options: Any) -> Any:
        calls.append(image)
        return stretch(image, *arguments, **options)

    def read() -> tuple[list[int], int]:
        """Read for a statistics round and for a training."""
        calls.clear()
        load(replace(config, allow_missing=True))
        return load(config, card()).x[:, 0, 0, 0].tolist(), len(calls)

    monkeypatch.setattr(pictures, "_fit_upright", counted)
    photograph(tmp_path, 1, 2)
    assert read() == ([1, 2], 4)
    written = {path: path.stat().st_mtime_ns for path in cache.iterdir()}
    assert read() == ([1, 2], 0)
    assert {path: path.stat().st_mtime_ns for path in cache.iterdir()} == written
    photograph(tmp_path, 3)
    min(written).write_bytes(min(written).read_bytes()[:-1] + b"x")
    assert read() == ([1, 2, 3], 3)
    photograph(tmp_path, *range(4, 30))
    assert (read(), len(list(cache.iterdir()))) == (([26, 27, 28, 29], 8), 8)


@pytest.mark.long
def test_idle_device_deletes_the_copy_of_a_deleted_file(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caches, "SWEEP_INTERVAL_SECONDS", 0.02)
    photograph(site.directory, 1, 2, 3)
    site.thread(text='[data]\npath = "photos"')
    cache = site.directory / "state/decoded"
    load(DataConfig(path=site.directory / "photos", cache=cache))
    (site.directory / "photos/0/1.png").unlink()
    site.gateway.wait(lambda: len(list(cache.iterdir())) == 2)


@pytest.mark.long
def test_idle_device_deletes_the_features_of_forgotten_examples(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caches, "STORE_SWEEP_INTERVAL_SECONDS", 0.02)
    site.thread(text='[data]\npath = "examples"')
    state, examples = site.directory / "state", Examples(site.directory / "examples")
    examples.extend(pretrained.X[:4], pretrained.Y[:4])
    pretrained.trainer(state, path=site.directory / "examples").train(pretrained.task(site.directory))
    examples.forget(label=2)
    site.gateway.wait(lambda: pretrained.on_disk(state) == [0, 1, 3])


@pytest.mark.long
def test_idle_device_deletes_the_features_of_a_shortened_file(site, monkeypatch):
    monkeypatch.setattr(caches, "SWEEP_INTERVAL_SECONDS", 0.02)
    state, file, new = site.directory / "state", site.directory / "few.npz", site.directory / "new.npz"
    np.savez(file, x=pretrained.X[:4], y=pretrained.Y[:4])
    site.thread(text='[data]\npath = "few.npz"')
    pretrained.trainer(state, path=file).train(pretrained.task(site.directory))
    assert pretrained.on_disk(state) == [0, 1, 2, 3]
    np.savez(new, x=pretrained.X[:2], y=pretrained.Y[:2])
    new.replace(file)
    site.gateway.wait(lambda: not pretrained.on_disk(state))


@pytest.mark.slow
def test_slow_reading_is_announced_and_costs_no_steps_and_skipping_is_reported(site: Site) -> None:
    (site.directory / "sensor.py").write_text(SLOW_SENSOR)
    site.publish_model()
    site.process('[data]\nfunction = "sensor:read"')
    site.next_plan()
    site.update()
    site.gateway.wait(lambda: site.gateway.presence["d-1"].skipped == "unusable_examples")
    assert site.gateway.presence["d-1"].unusable == 1
    site.wait_status(lambda status: status["rounds"][-1]["outcome"] == "accepted")
    (site.directory / "slow").touch()
    site.next_plan(training=Training(seconds=1.0))
    site.gateway.wait(lambda: site.gateway.presence["d-1"].transfer == READING_DATA)
    (site.directory / "slow").unlink()
    rounds = site.wait_status(lambda status: len(status["rounds"]) == 2 and status["rounds"][1]["steps"])["rounds"]
    assert rounds[1]["steps"] > 1
    site.gateway.wait(lambda: not site.gateway.presence["d-1"].transfer)


def copies(state: Path) -> int:
    """Count the pictures whose pixels are in any file of a state directory, and the cached features."""
    files = [path for path in state.rglob("*") if path.is_file()]
    content = b""
    for path in files:
        # The running device deletes and replaces files.
        with suppress(FileNotFoundError):
            content += path.read_bytes()
    features = sum(len(pretrained.on_disk(path.parent)) for path in files if path.name == "features.db")
    return features + sum(picture.tobytes() in content for picture in pretrained.X)


def train_on(source: Path, state: Path) -> None:
    """Write four examples in the format that the source's name implies, and train on them."""
    x, y = pretrained.X[:4], pretrained.Y[:4]
    if source.suffix == ".npz":
        np.savez(source, x=x, y=y)
    elif source.suffix == ".store":
        Examples(source).extend(x, y)
    else:
        for picture, label in zip(x, y, strict=True):
            write_image(source / f"{label}/0.png", picture)
    state.mkdir(parents=True, exist_ok=True)
    pretrained.trainer(state, path=source).train(pretrained.task(source.parent))


@pytest.mark.long_cases
@pytest.mark.parametrize(("name", "expected"), [("photos", 8), ("own.npz", 4), ("own.store", 4)])
def test_deleting_the_whole_source_deletes_every_copy(site: Site, name: str, expected: int) -> None:
    source, state = site.directory / name, site.directory / "state"
    train_on(source, state)
    assert copies(state) == expected
    shutil.rmtree(source) if source.is_dir() else source.unlink()
    site.thread(text=f'[data]\npath = "{name}"')
    site.gateway.wait(lambda: not copies(state))


@pytest.mark.slow
def test_starting_device_deletes_the_copies_of_the_tasks_that_it_has_left(site: Site) -> None:
    state = site.directory / "state"
    for directory in (state, state / "tasks/left", state / "tasks/kept"):
        train_on(site.directory / "photos", directory)
    site.process('[tasks.kept.data]\npath = "photos"')
    asyncio.run(eventually((state / "tasks/kept/status.json").exists))
    assert [copies(state), copies(state / "tasks/kept")] == [8, 8]
    assert not [*state.glob("decoded/*"), *state.glob("tasks/left/decoded/*")]
