"""Covers a device that is killed at any moment while the fleet stages, promotes and takes back releases.

A kill leaves the files as they are. So the state directory is copied before every call that can change it, and a new
device starts from each copy. The decisions are those of the coordinator's own `ReleaseLog`.

Failure: ``model.tflite`` is missing, incomplete, or a version that was not for this device; a restart does not reach
the release; going back needs a download.
"""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.device_site import digest
from fleetfed_testing.small_models import manifest_of

from fleetfed.cloud_coordinator.coordinator.release import rules
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog, ReleaseStage
from fleetfed.device.config import ReleaseConfig
from fleetfed.device.incoming.sync import ChunkArrived, ManifestArrived, ModelSync
from fleetfed.device.serving.applications import choose_release
from fleetfed.device.serving.release import Releases
from fleetfed.device.storage.store import DeviceStore
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Manifest, Release

# The files are tiny, since the state directory is copied a hundred times. Their format changes only the suffix.
MODELS = {number: build_from_tensors({"w": np.full(4, float(number))}, name="m") for number in range(1, 6)}
PUBLISHED = {n: manifest_of(file, card, version=n, sha256=digest(file)) for n, (file, card) in MODELS.items()}
OBJECTS = {blob.ref.digest: blob for _, blobs in PUBLISHED.values() for blob in blobs}
CHANGES = {"open", "write", "pwrite", "fsync", "mkdir", "rmdir", "link", "symlink", "unlink", "rename", "replace"}


@dataclass(frozen=True)
class Decision:
    """A manifest, the model that applications must then use, and whether the fleet went back to it."""

    manifest: Manifest
    model: int
    back: bool = False


def decision(log: ReleaseLog, *, latest: int, model: int, back: bool = False) -> Decision:
    return Decision(replace(PUBLISHED[latest][0], releases=log.named), model, back)


def add(log: ReleaseLog, model: int, *sites: str, version: int = 0) -> ReleaseLog:
    of = PUBLISHED[model][0]
    release = Release(version=version or model, sha256=of.sha256, card=of.card, file=of.full, decided=0, sites=sites)
    return log.add(release, now=0)


def stages_and_rollbacks() -> Iterator[Decision]:
    yield decision(log := add(ReleaseLog(), 1), latest=1, model=1)
    yield decision(log := add(log, 2, "here"), latest=2, model=2)
    yield decision(log := rules.promote(log, log.named[0].for_all, 0), latest=2, model=2)
    yield decision(log := add(log, 3, "elsewhere"), latest=3, model=2)
    yield decision(log := add(log, 4, "here"), latest=4, model=4)
    yield decision(log := log.end_canary(ReleaseStage.WORSE, "", 0), latest=4, model=2, back=True)
    yield decision(rules.roll_back(log, log.rollback_target, "", 0), latest=4, model=1, back=True)


def training_goes_back_to_a_fetched_release() -> Iterator[Decision]:
    """`fleetfed model rollback` makes a new version of the very file that applications use."""
    yield decision(log := add(ReleaseLog(), 1), latest=5, model=1)
    yield Decision(replace(PUBLISHED[1][0], version=6, full_version=6, releases=add(log, 1, version=6).named), 1)


class Device:
    """The parts of a device that follow releases, joined as in `DeviceRuntime` but in one thread, and their broker."""

    def __init__(self, state: Path) -> None:
        unused: Any = None
        sender: Any = self
        self._state, self._store = state, DeviceStore(state)
        self._sync = ModelSync(
            self._store,
            sender,
            max_model_bytes=1 << 20,
            policy=lambda: UNRESTRICTED_POLICY,
            on_rejection=unused,
            on_progress=lambda _: None,
        )
        self._releases = Releases(ReleaseConfig(), state / "release", unused, lambda _: None)
        self._subscribed: list[tuple[bytes, int]] = []
        self._sync.on_connected(0)

    def close(self) -> None:
        self._store.close()

    def subscribe_chunk(self, name: bytes, index: int) -> None:
        self._subscribed.append((name, index))

    def unsubscribe_chunk(self, name: bytes, index: int) -> None:
        """Each chunk is delivered once anyway."""

    def _deliver(self) -> None:
        while self._subscribed:
            name, index = self._subscribed.pop()
            self._sync.on_chunk(ChunkArrived(name, index, OBJECTS[name].chunk(index)), 0)

    def follow(self, wanted: Decision) -> None:
        self._sync.on_manifest(ManifestArrived(wanted.manifest), 0)
        self._deliver()
        directory = self._releases.directory
        look = partial(choose_release, self._sync.releases, self._store, directory, device="d", site="here", labels={})
        if (choice := look()) and choice.release and not choice.card:
            assert not wanted.back, "going back needs a download"
            self._sync.fetch_release(choice.release, 0)
            self._deliver()
            choice = look()
        if choice and choice.release and choice.card:
            self._releases.release(choice.model, choice.card, choice.path, bool, decision=choice.release)
        assert in_use(self._state) == wanted.model


def in_use(state: Path) -> int:
    """Return the model that an application finds; 0 for none."""
    path = state / "release" / f"model{MODELS[1][1].suffix}"
    if not path.exists():
        return 0
    found = [number for number, (file, _) in MODELS.items() if file == path.read_bytes()]
    assert found, "the file is not whole"
    return found[0]


Files = tuple[tuple[str, "Files | str | tuple[int, bytes]"], ...]
"""The entries of a directory by name: a directory, the target of a link, or a file's inode and content."""


def read(directory: str | Path) -> Files:
    def content(entry: os.DirEntry[str]) -> Any:
        if entry.is_symlink():
            return os.readlink(entry)
        return read(entry.path) if entry.is_dir() else (entry.inode(), Path(entry).read_bytes())

    return tuple((entry.name, content(entry)) for entry in os.scandir(directory))


def restore(files: Any, directory: Path, inodes: dict[int, Path]) -> None:
    directory.mkdir()
    for name, content in files:
        path = directory / name
        match content:
            case str():
                path.symlink_to(content)
            case (int(inode), _) if inode in inodes:
                path.hardlink_to(inodes[inode])
            case (int(inode), data):
                inodes.setdefault(inode, path).write_bytes(data)
            case _:
                restore(content, path, inodes)


def left_by_kills(state: Path, work: Callable[[], None]) -> list[Files]:
    """Do some work, and return every content that the state directory had meanwhile."""
    seen = []

    def before_call(_frame: Any, event: str, function: Any) -> None:
        if event == "c_call" and function.__name__ in CHANGES:
            seen.append(read(state))

    profiler = sys.getprofile()
    sys.setprofile(before_call)
    try:
        work()
    finally:
        sys.setprofile(profiler)
    return list(dict.fromkeys([*seen, read(state)]))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("story", [stages_and_rollbacks, training_goes_back_to_a_fetched_release])
def test_kill_at_any_step_leaves_the_previous_or_the_new_release(
    tmp_path: Path, story: Callable[[], Iterator[Decision]]
) -> None:
    decisions, restarts = list(story()), 0
    with closing(Device(tmp_path / "state")) as device:
        for at, wanted in enumerate(decisions):
            before = in_use(tmp_path / "state")
            backs = list(itertools.takewhile(lambda each: each.back, decisions[at + 1 :]))
            # The fleet may also go back while the device is dead.
            futures = [[wanted, *backs], backs] if backs else [decisions[at : at + 2]]
            kills = left_by_kills(tmp_path / "state", partial(device.follow, wanted))
            for files, future in itertools.product(kills, futures):
                restarts += 1
                restore(files, state := tmp_path / str(restarts), {})
                assert in_use(state) in (before, wanted.model)
                with closing(Device(state)) as restarted:
                    for each in future:
                        restarted.follow(each)
    assert restarts > 20 * len(decisions)
