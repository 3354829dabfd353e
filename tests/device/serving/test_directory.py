"""Covers `directory.py`: one release at a time, whole, for those who may read it."""

from __future__ import annotations

import hashlib
import json
import os
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import Disk
from fleetfed.shared.system.state_directory import make_task_directory, task_directory


def model(directory: Path, version: int) -> Path:
    path = directory / f"{version}.tflite"
    path.write_bytes(bytes([version]) * 1000)
    return path


def about(version: int, suffix: str = ".tflite") -> dict[str, object]:
    return {"version": version, "suffix": suffix, "sha256": hashlib.sha256(bytes([version]) * 1000).hexdigest()}


def fits(release: Path) -> int:
    """The version that stands there, after a look at whether its files belong together."""
    directory = (release / "current").resolve()
    said = json.loads((directory / "model.json").read_text())
    assert hashlib.sha256((directory / f"model{said['suffix']}").read_bytes()).hexdigest() == said["sha256"]
    assert (directory / "model.card").read_bytes() == b"card"
    return int(said["version"])


def test_new_release_becomes_current_and_keeps_the_previous_one(tmp_path: Path) -> None:
    release = ReleaseDirectory(tmp_path / "release")
    assert release.current() is None
    release.put(model(tmp_path, 1), b"card", about(1))
    with (tmp_path / "release" / "model.tflite").open("rb") as old:
        for version in (2, 3, 4):
            release.put(model(tmp_path, version), b"card", about(version))
            assert fits(tmp_path / "release") == version
            assert (tmp_path / "release" / "previous.tflite").read_bytes()[0] == version - 1
            assert json.loads((tmp_path / "release" / "previous.json").read_text())["version"] == version - 1
        # Whoever has the old file open goes on with it.
        assert old.read() == bytes([1]) * 1000
    assert len(list((tmp_path / "release" / "versions").iterdir())) == 2
    current = ReleaseDirectory(tmp_path / "release").current()
    assert current is not None
    assert current.version == 4


def test_model_is_copied_when_a_hard_link_would_cross_file_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def link(source: Path, target: Path) -> None:
        raise OSError(18, "Invalid cross-device link")

    monkeypatch.setattr(os, "link", link)
    release = ReleaseDirectory(tmp_path / "release")
    for version in (1, 2):
        release.put(model(tmp_path, version), b"card", about(version))
    assert fits(tmp_path / "release") == 2
    assert (tmp_path / "release" / "previous.tflite").read_bytes()[0] == 1


def test_released_file_has_the_suffix_of_its_format(tmp_path: Path) -> None:
    release = ReleaseDirectory(tmp_path / "release")
    release.put(model(tmp_path, 1), b"card", about(1))
    release.put(model(tmp_path, 2), b"card", about(2, ".safetensors"))
    assert (tmp_path / "release" / "model.safetensors").read_bytes()[0] == 2
    assert (tmp_path / "release" / "previous.tflite").read_bytes()[0] == 1
    assert not (tmp_path / "release" / "model.tflite").is_symlink()
    release.put(model(tmp_path, 3), b"card", about(3, ".safetensors"))
    assert not (tmp_path / "release" / "previous.tflite").is_symlink()


@pytest.mark.long
def test_concurrent_reader_always_sees_a_consistent_release(tmp_path: Path) -> None:
    release = ReleaseDirectory(tmp_path / "release")
    release.put(model(tmp_path, 1), b"card", about(1))
    done = threading.Event()

    def publish() -> None:
        for version in range(2, 60):
            release.put(model(tmp_path, version), b"card", about(version))
        done.set()

    thread = threading.Thread(target=publish)
    thread.start()
    seen = set()
    while not done.is_set():
        # Two more releases came while it read, which takes as many rounds: it looks again.
        with suppress(FileNotFoundError):
            seen.add(fits(tmp_path / "release"))
    thread.join()
    assert len(seen) > 1
    assert fits(tmp_path / "release") == 59


KILL = """
import hashlib, json, os, sys
from pathlib import Path
from fleetfed.device.serving.directory import ReleaseDirectory

directory, about = Path(sys.argv[1]), json.loads(sys.argv[2])
ended, step = 9, 0
while ended:
    step += 1
    child = os.fork()
    if not child:
        left = [step]

        def die(event, arguments):
            if event == "open" or event.startswith(("os.", "shutil.")):
                left[0] -= 1
                if not left[0]:
                    os._exit(9)

        sys.addaudithook(die)
        ReleaseDirectory(directory).put(directory.parent / "2.tflite", b"card", about)
        os._exit(0)
    ended = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    found = (directory / "current").resolve()
    said = json.loads((found / "model.json").read_text())
    assert hashlib.sha256((found / "model.tflite").read_bytes()).hexdigest() == said["sha256"]
    print(said["version"])
"""


@pytest.mark.long
def test_sigkill_at_any_step_leaves_a_complete_release(tmp_path: Path) -> None:
    ReleaseDirectory(tmp_path / "release").put(model(tmp_path, 1), b"card", about(1))
    model(tmp_path, 2)
    arguments: list[str | Path] = [sys.executable, "-c", KILL, tmp_path / "release", json.dumps(about(2))]
    seen = subprocess.run(arguments, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    assert len(seen) > 20
    assert (seen[0], seen[-1]) == ("1", "2")
    assert fits(tmp_path / "release") == 2
    assert len(list((tmp_path / "release" / "versions").iterdir())) == 2


def test_full_disk_leaves_the_current_release_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    release = ReleaseDirectory(tmp_path / "release")
    release.put(model(tmp_path, 1), b"card", about(1))

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(Disk, "write", full)
        with pytest.raises(OSError, match="No space"):
            release.put(model(tmp_path, 2), b"card", about(2))
    assert fits(tmp_path / "release") == 1
    release.put(model(tmp_path, 3), b"card", about(3))
    assert fits(tmp_path / "release") == 3


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory that everybody may pass through, which pytest's own are not."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o711)
        yield Path(name)


@pytest.mark.long_cases
@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
@pytest.mark.parametrize("task", ["", "camera"])
def test_release_group_can_read_the_release_but_no_other_state(open_directory: Path, task: str) -> None:
    (open_directory / "state").mkdir(mode=0o700)
    state = task_directory(open_directory / "state", task)
    if task:
        make_task_directory(state)
    (state / "models").mkdir(parents=True, mode=0o755)
    (state / "record").write_bytes(b"secret")
    state.chmod(0o700)
    source = model(state / "models", 1)
    source.chmod(0o600)
    group = 54321
    release = ReleaseDirectory(state / "release", group=str(group))
    release.put(source, b"card", about(1))

    def as_application(path: Path) -> int:
        return subprocess.run(
            ["cat", path],
            user=12345,
            group=12345,
            extra_groups=[group],
            capture_output=True,
        ).returncode

    assert as_application(state / "release" / "model.tflite") == 0
    assert as_application(state / "release" / "model.json") == 0
    for closed in (state / "record", state / "models" / "1.tflite"):
        assert as_application(closed) != 0
    assert stat.S_IMODE(state.stat().st_mode) == 0o710


def test_nonexistent_release_group_error_suggests_groupadd(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"the group 'visoin' does not exist\. Create it with `groupadd visoin`"):
        ReleaseDirectory(tmp_path / "release", group="visoin")


def test_release_cleanup_preserves_unrelated_files(tmp_path: Path) -> None:
    (tmp_path / "versions" / "mine").mkdir(parents=True)
    (tmp_path / "data").symlink_to("unmounted")
    (tmp_path / "source").write_bytes(b"model")
    ReleaseDirectory(tmp_path).put(tmp_path / "source", b"card", {"version": 1, "suffix": ".tflite"})
    assert (tmp_path / "versions" / "mine").exists()
    assert (tmp_path / "data").is_symlink()
