"""Label the sample in an application's example store, and the files in its ``.inbox``."""

from __future__ import annotations

import secrets
import sqlite3
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.device.labeling import views
from fleetfed.device.labeling.directory import ChangedError, inbox_files
from fleetfed.device.serving import example_file, sample
from fleetfed.device.serving.example_file import Example
from fleetfed.device.serving.sampler import Sampler
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.folders.folder import is_picture
from fleetfed.shared.data.formats.folders.pictures import Pictures
from fleetfed.shared.data.formats.folders.sound import Sound
from fleetfed.shared.errors import ConfigError, DataError
from fleetfed.shared.model.card import ModelCard

Place = Path | str | int
"""A file in the inbox, the key of an offered input, or the id of an example that was added with its label."""
_GONE_MESSAGE: Final = "this input is no longer stored, because it has expired or made room for another"


class Store:
    """An example store. Its methods are those of `Directory`."""

    def __init__(self, path: Path, config: DataConfig, card: ModelCard) -> None:
        self._path = path
        self._config = config
        self._card = card
        self._sampler = Sampler(path)
        self._sampler.unsaved_limits = {}

    def inputs(self) -> Iterator[tuple[Place, int | None]]:
        """Yield each input's place and class: first the unlabeled ones, then the others, newest first."""
        with self._sampler.transaction() as connection:
            self._sampler.expire(connection)
            waiting = sample.unlabeled(connection, time.time())
            query = "SELECT coalesce(key, id), class FROM examples LEFT JOIN labeled_offers ON example = id"
            oldest = example_store.oldest_kept(connection)
            labeled = connection.execute(f"{query} WHERE +time >= ? ORDER BY id DESC", (oldest,)).fetchall()
        yield from ((offer.key, None) for offer in waiting)
        yield from ((path, None) for path in inbox_files(self._path))
        targets = Targets(self._card)
        for place, label in labeled:
            with suppress(ValueError):
                yield place, int(targets.number(label))

    def view(self, place: Place) -> list[views.View]:
        """Return what the page shows of an input."""
        if isinstance(place, Path):
            return [views.of_file(place)]
        with self._sampler.transaction() as connection:
            row = connection.execute(
                "SELECT arrays, preview FROM offers WHERE key = ?1 UNION ALL SELECT arrays, preview FROM examples "
                "LEFT JOIN labeled_offers ON example = id WHERE id = ?2",
                (place, _example_id(connection, place)),
            ).fetchone()
        if row is None:
            raise ChangedError(_GONE_MESSAGE)
        preview = example_store.unpack(row[1]) if row[1] else {}
        return [views.of_preview(preview)] if preview else views.of_example(example_store.unpack(row[0]), self._card)

    def label(self, place: Place, number: int | None) -> Place:
        """Give an input a class, or with None take it back. Return its new place."""
        with self._sampler.transaction() as connection:
            stored = example_file.latest(connection)
            key = self._take_in(connection, place) if isinstance(place, Path) else place
            if number is None:
                if isinstance(key, str) and (example_id := _example_id(connection, key)):
                    sample.unlabel(connection, example_id)
            elif isinstance(key, int):
                key = sample.relabel(connection, self._path, key, self._targets(number, stored)) or 0
            elif not sample.label(connection, self._path, key, self._targets(number, stored), time.time()):
                key = 0
            if not key:
                raise ChangedError(_GONE_MESSAGE)
        if isinstance(place, Path):
            place.unlink(missing_ok=True)
        return key

    def _targets(self, number: int, stored: Example | None) -> Example:
        """Return a label in the form of the stored ones. A new store gets names, which outlast a change of classes."""
        y = np.array("") if stored is None else stored.get("y", np.array(""))
        if y.dtype.kind != "U" or not (self._card.class_names or stored):
            is_one_hot = y.size > 1
            values = np.arange(y.size) == number if is_one_hot else np.array(number)
            return {"y": values.reshape(y.shape).astype(np.float32 if y.dtype.kind == "U" else y.dtype)}
        name = self._card.class_names[number] if self._card.class_names else ""
        with suppress(ValueError):
            if Targets(self._card).number(name) == number:
                return {"y": np.array(name)}
        return {"y": np.array(str(number))}

    def add(self, path: Path) -> Place:
        """Move a file into the sample, where it expires and is forgotten like any input."""
        with self._sampler.transaction() as connection:
            key = self._take_in(connection, path)
        path.unlink()
        return key

    def _decoder(self, path: Path) -> Pictures | Sound:
        expected, *others = self._card.inputs
        takes_pictures = expected.pixel_rule is not None and expected.pixel_rule.is_known
        with suppress(DataError):
            if not others and (takes_pictures or self._config.processing or not is_picture(path)):
                return (Pictures if is_picture(path) else Sound)(self._config, Targets(self._card), [path])
        problem = f"the model's card does not say how a {path.suffix} file becomes its input"
        raise ConfigError(f'{problem}. Use "Keep the next input" instead')

    def _take_in(self, connection: sqlite3.Connection, path: Path) -> str:
        """Put a file into the sample as raw data, which the device reads as it would the file. Return its key."""
        if not path.exists():
            raise ChangedError(f"{path.name} was deleted meanwhile")
        preview = example_store.pack(views.preview_of_file(path))
        decoder = self._decoder(path)
        if decoder.count(path) > 1:
            raise ConfigError(f"{path.name} is longer than one input of the model. Cut out the part that has the class")
        (x,) = decoder.decode(path, 0)["x"]
        if (added := (example_file.latest(connection, is_added=True) or {}).get("x")) is not None:
            if (added.dtype, added.size) != (x.dtype, x.size):
                raise ConfigError(f"the application adds {added.dtype} {added.shape}, which a file cannot become")
            x = x.reshape(added.shape)
        packed, now = example_store.pack({"x": x}), time.time()
        offer = sample.Offer(secrets.token_hex(16), now, -now, len(packed) + len(preview), packed, preview)
        sample.update(connection, [offer], now)
        return offer.key


def _example_id(connection: sqlite3.Connection, place: str | int) -> int | None:
    if isinstance(place, int):
        return place
    row = connection.execute("SELECT example FROM labeled_offers WHERE key = ?", (place,)).fetchone()
    return int(row[0]) if row else None
