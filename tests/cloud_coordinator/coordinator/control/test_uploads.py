"""An operator's model arrives in parts."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.control.uploads import Uploads
from fleetfed.shared.control.commands import ModelFile, UploadPart
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.wire import limits


def upload(uploads: Uploads, model: bytes, card: bytes = b"card") -> str:
    """Write both files in parts of three bytes, the last part first; return their hash."""
    for name, data in ((ModelFile.MODEL, model), (ModelFile.CARD, card)):
        for offset in reversed(range(0, len(data), 3)):
            uploads.write(UploadPart(name=name, size=len(data), offset=offset, data=data[offset : offset + 3]))
    return hashlib.sha256(model + card).hexdigest()


def test_parts_may_arrive_in_any_order_and_twice(tmp_path: Path) -> None:
    uploads = Uploads(tmp_path, "alice")
    upload(uploads, b"a model file")
    assert [path.read_bytes() for path in uploads.files(upload(uploads, b"a model file"))] == [b"a model file", b"card"]


def test_an_upload_replaces_only_that_of_the_same_operator(tmp_path: Path) -> None:
    alice, bob = Uploads(tmp_path, "alice"), Uploads(tmp_path, "bob")
    first, other = upload(alice, b"a long model"), upload(bob, b"another model")
    assert alice.files(upload(alice, b"short"))[0].read_bytes() == b"short"
    assert bob.files(other)[0].read_bytes() == b"another model"
    with pytest.raises(CommandError, match="another upload replaced it"):
        alice.files(first)


@pytest.mark.parametrize(
    ("size", "offset", "words"), [(limits.MAX_BLOB_BYTES + 1, 0, "the limit is"), (4, 2, "extends past")]
)
def test_out_of_bounds_part_is_rejected_and_writes_nothing(tmp_path: Path, size: int, offset: int, words: str) -> None:
    with pytest.raises(CommandError, match=words):
        Uploads(tmp_path, "alice").write(UploadPart(name=ModelFile.MODEL, size=size, offset=offset, data=b"abc"))
    assert not any(tmp_path.iterdir())


def test_a_write_error_rejects_the_command(tmp_path: Path) -> None:
    (tmp_path / "uploads").touch()
    with pytest.raises(CommandError, match="cannot write"):
        upload(Uploads(tmp_path, "alice"), b"model")


def test_an_upload_without_a_patch_drops_the_patch_of_an_earlier_one(tmp_path: Path) -> None:
    uploads = Uploads(tmp_path, "alice")
    upload(uploads, b"first")
    uploads.write(UploadPart(name=ModelFile.PATCH, size=5, offset=0, data=b"patch"))
    model, _ = uploads.files(hashlib.sha256(b"firstcardpatch").hexdigest())
    assert model.with_suffix(".patch").read_bytes() == b"patch"
    uploads.files(upload(uploads, b"second"))
    assert not model.with_suffix(".patch").exists()
