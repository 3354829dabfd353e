import importlib
import os
import shutil
import sys
from pathlib import Path

import pytest

from fleetfed.models import zoo
from fleetfed.models.builder import cache


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("FLEETFED_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def test_entry_is_returned_only_for_its_key_and_toolchain(monkeypatch: pytest.MonkeyPatch) -> None:
    cache.store(b"a", [b"file", b""])
    assert (cache.load(b"a"), cache.load(b"b")) == ([b"file", b""], None)
    monkeypatch.setattr(cache, "_toolchain", lambda: b"another version")
    assert cache.load(b"a") is None


def test_corrupt_truncated_or_renamed_entry_is_a_miss_and_can_be_replaced(root: Path) -> None:
    cache.store(b"other", [b"other file"])
    (other,) = root.iterdir()
    cache.store(b"a", [b"file"])
    (path,) = set(root.iterdir()) - {other}
    intact = path.read_bytes()
    for content in (b"", intact[:-1], intact.replace(b"file", b"fill"), other.read_bytes()):
        path.write_bytes(content)
        assert cache.load(b"a") is None
    cache.store(b"a", [b"file"])
    assert cache.load(b"a") == [b"file"]


def test_least_recently_used_entries_are_deleted_beyond_the_bound(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "MAX_CACHE_BYTES", 2500)
    for key in (b"old", b"used"):
        cache.store(key, [bytes(1000)])
    for path in root.iterdir():
        os.utime(path, (0, 0))
    cache.load(b"used")
    cache.store(b"new", [bytes(1000)])
    cache.store(b"huge", [bytes(2000)])
    assert [cache.load(key) is not None for key in (b"old", b"used", b"new", b"huge")] == [False, True, True, False]


def test_directory_that_is_a_file_or_open_to_others_is_not_used(root: Path) -> None:
    root.write_bytes(b"")
    cache.store(b"a", [b"file"])
    assert cache.load(b"a") is None
    root.unlink()
    cache.store(b"a", [b"file"])
    for mode in (0o707, 0o770):
        root.chmod(mode)
        assert cache.load(b"a") is None


def test_saved_model_is_built_again_if_it_or_the_settings_of_keras_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module, source = importlib.import_module("fleetfed.models.builder.build"), tmp_path / "net.keras"
    loaded: list[object] = []

    def load(*_: object, **__: object) -> None:
        if not loaded:
            source.write_bytes(b"saved during the first build")
        loaded.append(source.read_bytes())

    monkeypatch.delitem(sys.modules, "keras", raising=False)
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    monkeypatch.setattr(module.sources, "load", load)
    monkeypatch.setattr(module, "build", lambda *_, **__: zoo.load("digits"))
    for _ in range(3):
        source.write_bytes(b"model")
        module.build_from_source(str(source))
    assert loaded == [b"saved during the first build", b"model"]
    (tmp_path / "keras.json").write_text('{"epsilon": 0.001}')
    module.build_from_source(str(source))
    assert len(loaded) == 3


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("changed", "is_imported"),
    [
        ("models/builder/convert.py", True),
        ("models/builder/signatures.py", True),
        ("models/builder/rules/windows.py", True),
        ("models/assembly/flatfile.py", True),
        ("shared/model/table.py", True),
        ("shared/wire/codec.py", True),
        ("shared/wire/messages.py", False),
        ("models/builder/standardize.py", False),
        ("models/assembly/blends.py", False),
        ("shared/model/mistakes.py", False),
    ],
)
def test_conversions_hash_changes_only_with_the_code_that_it_imports(tmp_path, monkeypatch, changed, is_imported):
    for package in ("models/builder", "models/assembly", "shared"):
        shutil.copytree(cache._PACKAGE / package, tmp_path / package, ignore=shutil.ignore_patterns("*.pyc"))
    original = cache.code_hash("convert")
    monkeypatch.setattr(cache, "_PACKAGE", tmp_path)
    assert cache.code_hash.__wrapped__("convert") == original
    (tmp_path / changed).write_text((tmp_path / changed).read_text() + "# edited\n")
    assert (cache.code_hash.__wrapped__("convert") != original) == is_imported
