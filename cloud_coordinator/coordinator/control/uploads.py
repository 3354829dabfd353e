"""Receive a model that an operator uploads in parts, one part per command."""

from __future__ import annotations

import hashlib
from pathlib import Path

from fleetfed.shared.control.commands import UploadPart
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.wire import limits


class Uploads:
    """The files that one operator has sent: a model and its card. Each new upload replaces the one before."""

    def __init__(self, state: Path, operator: str) -> None:
        self._directory = state / "uploads" / operator

    def write(self, part: UploadPart) -> None:
        """Write a part of the model or the card. Repeating a part does no harm.

        Raises:
            CommandError: The part does not fit, or the disk is full.
        """
        if part.size > limits.MAX_BLOB:
            raise CommandError(
                "invalid", f"the {part.name} file is {part.size} bytes, but the limit is {limits.MAX_BLOB} bytes"
            )
        if part.offset + len(part.data) > part.size:
            raise CommandError(
                "invalid", f"the part at offset {part.offset} extends past the end of the file ({part.size} bytes)"
            )
        path = self._directory / part.name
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
        """Return the model and the card, whose concatenated contents must have this hash.

        Raises:
            CommandError: The files have a different hash.
        """
        files, found = (self._directory / "model", self._directory / "card"), hashlib.sha256()
        for path in filter(Path.exists, files):
            found.update(path.read_bytes())
        if found.hexdigest() != sha256:
            raise CommandError(
                "incomplete", "the upload is incomplete, or another upload replaced it. Publish the model again."
            )
        return files
