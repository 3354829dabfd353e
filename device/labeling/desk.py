"""What the page can do with a device's inputs. The browser knows each by a number, and never by its place."""

from __future__ import annotations

import itertools
import math
import os
from collections import Counter
from pathlib import Path
from typing import Any, Final

from fleetfed.device.labeling.directory import INBOX_NAME, ChangedError, Directory, free_path
from fleetfed.device.labeling.store import Store
from fleetfed.device.serving.sampler import REQUEST_FILE_NAME
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.folders.folder import is_media
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.system.files import reject_root

WANTED_LABELS: Final = 20
_MAX_LISTED_PER_CLASS: Final = 1000


class Desk:
    """The inputs in the directory ``config.path``, for one thread at a time.

    Raises:
        ConfigError: The model is not a classifier, or this user cannot write examples to the path. The methods raise
            this too, or `StorageError` or `OSError`.
    """

    def __init__(self, config: DataConfig, card: ModelCard) -> None:
        if card.objects:
            raise ConfigError(f"{card.name} is an object detector. Draw its boxes as docs/how-to/labels.md describes")
        if card.task is not Task.CLASSIFICATION or len(card.outputs) > 1 or math.prod(card.output.shape[:-1]) > 1:
            raise ConfigError(f"{card.name} does not give an input one class. Label its inputs with Examples.label()")
        self.path = _writable_directory(config.path)
        self._config = config
        self._card = card
        self._source: Any = None
        self._places: dict[int, object] = {}
        self._labels: dict[int, int | None] = {}
        self._numbers = itertools.count(1)
        self.state()

    def state(self) -> dict[str, object]:
        """Return the classes, and the number and class of each input."""
        # The application may create its store while the page is open.
        is_store = example_store.is_store(self.path)
        self._source = Store(self.path, self._config, self._card) if is_store else Directory(self.path, self._card)
        known = {place: number for number, place in self._places.items()}
        self._places = {}
        counts: Counter[int | None] = Counter()
        inputs = []
        for place, label in self._source.inputs():
            counts[label] += 1
            if counts[label] <= _MAX_LISTED_PER_CLASS:
                number = known.get(place) or next(self._numbers)
                self._places[number], self._labels[number] = place, label
                inputs.append({"id": number, "label": label})
        names = self._card.class_names or tuple(map(str, range(self._card.classes)))
        classes = [{"name": name, "count": counts[index]} for index, name in enumerate(names)]
        about = {"model": self._card.name, "wanted": WANTED_LABELS, "canRequest": is_store}
        return {**about, "classes": classes, "inputs": inputs}

    def view(self, number: int) -> object:
        """Return what the page shows of an input."""
        return self._source.view(self._place(number))

    def label(self, number: int, label: int | None) -> None:
        """Give an input a class, or with None take it back."""
        if label is not None and not 0 <= label < self._card.classes:
            raise ConfigError(f"the model has no class {label}")
        self._places[number] = self._source.label(self._place(number), label)
        self._labels[number] = label

    def check_unchanged(self, number: int, label: int | None) -> None:
        """Raise `ChangedError` unless an input still has this class."""
        if self._labels.get(number) != label:
            raise ChangedError("this input was labeled in another tab")

    def add_file(self, name: str, content: bytes) -> int:
        """Add a picture or a recording without a label, and return its number."""
        if not is_media(Path(name)):
            raise ConfigError(f"{name} is not a picture or a recording. Use a file such as .png, .jpg or .wav")
        path = free_path(self.path / INBOX_NAME, f"added{Path(name).suffix.lower()}")
        try:
            path.write_bytes(content)
            path.chmod(self.path.stat().st_mode & 0o666)
            place = self._source.add(path)
        except (ConfigError, OSError):
            path.unlink(missing_ok=True)
            raise
        number = next(self._numbers)
        self._places[number] = place
        return number

    def request_next_input(self, is_wanted: bool) -> None:
        """Ask the application to keep the next input that it offers, or withdraw the request."""
        if is_wanted:
            (self.path / REQUEST_FILE_NAME).touch()
        else:
            (self.path / REQUEST_FILE_NAME).unlink(missing_ok=True)

    def _place(self, number: int) -> object:
        if number not in self._places:
            raise ChangedError("this input is no longer there")
        return self._places[number]


def _writable_directory(path: Path | None) -> Path:
    if path is None or not os.path.isdir(path):
        problem = "data.path is not set" if path is None else f"{path} is not a directory that this user can open"
        raise ConfigError(
            f"{problem}. Pass the directory of the application's Examples, or the one that has {INBOX_NAME}"
        )
    path = path.absolute()
    path = path.parent if path.name == INBOX_NAME else path
    reject_root(path, f"write to {path}")
    for each in (path, path / example_store.DATABASE_FILE_NAME, path / INBOX_NAME):
        if os.path.exists(each) and not os.access(each, os.R_OK | os.W_OK):
            remedy = f"Run this command as its owner, with `sudo -u '#{each.stat().st_uid}'`"
            raise ConfigError(f"this user may not write to {each}. {remedy}")
    return path
