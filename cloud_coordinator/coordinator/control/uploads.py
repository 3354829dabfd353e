"""Receive a model that an operator uploads in parts, one part per command."""

from __future__ import annotations

import hashlib
from pathlib import Path

from fleetfed.shared.control.commands import ModelFile, UploadPart
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.wire import limits


class Uploads:
    """The files that one operator has sent, for any task. Each new upload replaces the one before."""

    def __init__(self, state: Path, operator: str) -> None:
        self._directory = state / "uploads" / operator

    def write(self, part: UploadPart) -> None:
        """Write a part of a file. Repeating a part does no harm.

        Raises:
            CommandError: The part does not fit, or the disk is full.
        """
        if part.size > limits.MAX_BLOB_BYTES:
            raise CommandError(
                "invalid", f"the {part.name} file is {part.size} bytes, but the limit is {limits.MAX_BLOB_BYTES} bytes"
            )
        if part.offset + len(part.data) > part.size:
            raise CommandError(
                "invalid", f"the part at offset {part.offset} extends past the end of the file ({part.size} bytes)"
            )
        path = self._path(part.name)
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            path.touch()
            with path.open("r+b") as file:
                file.truncate(part.size)
                file.seek(part.offset)
                file.write(part.data)
        except OSError as error:
            raise CommandError("storage", f"cannot write {path}: {error.strerror}") from error

    def files(self, sha256: str) -> tuple[Path, Path]:
        """Return the paths of the model and the card. ``sha256`` covers both files, and the patch if one was sent.

        Raises:
            CommandError: The files have a different hash.
        """
        model, card, patch = map(self._path, (ModelFile.MODEL, ModelFile.CARD, ModelFile.PATCH))
        if _hash(model, card) == sha256:
            # Any patch belongs to an earlier upload.
            patch.unlink(missing_ok=True)
        elif _hash(model, card, patch) != sha256:
            raise CommandError(
                "incomplete", "the upload is incomplete, or another upload replaced it. Publish the model again."
            )
        return model, card

    def _path(self, name: ModelFile) -> Path:
        return self._directory / f"upload.{name}"


def _hash(*files: Path) -> str:
    hasher = hashlib.sha256()
    for path in filter(Path.exists, files):
        hasher.update(path.read_bytes())
    return hasher.hexdigest()
