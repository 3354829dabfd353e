"""Checkpoint a simulation to a file, so that the same call resumes after an interrupt."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from typing import Any, Final

import msgpack
import numpy as np

from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.sdk.caller import warn
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.run import Run, make_row
from fleetfed.sdk.scaffold import ControlVariates
from fleetfed.sdk.simulation.rebuilt import is_rebuilt
from fleetfed.shared.control.replies import MetricReport
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.version import VERSION, format_mismatch_message
from fleetfed.shared.wire import codec

FIRST_MODEL_PART: Final = "first model"
"""The part of a call that names the model of its first round."""
_FORMAT_VERSION: Final = 1
_DIGEST_BYTES: Final = hashlib.sha256().digest_size


def fingerprint(arguments: object, sources: Iterable[DataSource] = ()) -> bytes:
    """Return a hash of the arguments as JSON, and of each source's arrays or file names.

    Checkpoints store it, so the same call must keep its hash in every release.
    """
    digest = hashlib.sha256(json.dumps(arguments, sort_keys=True, default=str).encode())
    for source in sources:
        digest.update(_describe(source.config).encode())
        for array in map(np.asarray, _leaves(source.arrays)):
            # Hash an object array's strings: its raw bytes are addresses, which differ from process to process.
            digest.update((array.astype(str) if array.dtype == object else array).tobytes())
    return digest.digest()


def _describe(setting: object) -> str:
    """Return a setting's `repr`, without `codec.SPARSE` fields that have their default. Mark each new field so."""
    if is_dataclass(setting):
        given = []
        for field in fields(setting):
            value = getattr(setting, field.name)
            if field.repr and (field.metadata != codec.SPARSE or value != field.default):
                given.append(f"{field.name}={_describe(value)}")
        return f"{type(setting).__qualname__}({', '.join(given)})"
    if isinstance(setting, tuple):
        return f"({', '.join(map(_describe, setting))}{',' * (len(setting) == 1)})"
    return repr(setting)


def _leaves(data: object) -> list[object]:
    parts = list(data.values()) if isinstance(data, dict) else data
    is_nested = isinstance(data, tuple | dict) or (isinstance(data, list) and any(map(np.ndim, data[:2])))
    return [leaf for part in parts for leaf in _leaves(part)] if is_nested and isinstance(parts, Iterable) else [data]


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The checkpoint file of one `simulate` call. It holds a SHA-256, followed by the msgpack map that was hashed.

    Attributes:
        path: the path of the file.
        call: the `fingerprint` of each part of the call, such as "data". Error messages use these keys.
        rounds: the number of rounds requested. The next call may request more.
        earlier_call: the parts that the same call had when its server optimizer was FedAvg by default.
        redivided: the releases that divided the same files differently, so that their checkpoints have another
            fingerprint of them. An empty string stands for those that stored no version.
    """

    path: Path
    call: Mapping[str, bytes]
    rounds: int
    earlier_call: Mapping[str, bytes]
    redivided: tuple[str, ...]

    def store(self, run: Run, *, finished: bool) -> None:
        """Replace the file atomically, so that a crash leaves the old one intact.

        Raises:
            ConfigError: it cannot be written.
        """
        variates = {"": run.variates.fleet, **run.variates.devices} if run.variates.devices else {}
        content = msgpack.packb(
            {
                "format": _FORMAT_VERSION,
                "software": VERSION,
                "call": dict(self.call),
                "rounds": self.rounds,
                "finished": finished,
                "model": run.model,
                "card": run.card.encode(),
                "history": run.history,
                "state": run.state.encode(),
                "clips": run.clips and codec.encode(run.clips),
                "variates": {name: np.asarray(variate, dtype="<f4").tobytes() for name, variate in variates.items()},
                "times": run.times,
                "metrics": codec.encode(run.metrics),
                "best_model": run.best_model,
                "best_rounds": run.best_rounds,
            }
        )
        try:
            write_atomic(self.path, hashlib.sha256(content).digest(), content)
        except OSError as error:
            raise ConfigError(f"checkpoint: {self.path} cannot be written: {error.strerror}") from error

    def load(self, start: Run) -> tuple[Run, bool]:
        """Return the stored run, or ``start`` if there is no file, and whether all rounds are finished.

        The run continues with its stored model file, even if this version builds another one from the same source.

        Raises:
            ConfigError: the file is unreadable or corrupt, or belongs to another call.
        """
        if not self.path.exists():
            return start, False
        stored = self._read()
        card = ModelCard.decode(stored["card"])
        # The release with that default did not name the optimizer in the history.
        is_earlier = not any("server_optimizer" in row for row in stored["history"])
        calls = (self.call, self.earlier_call) if is_earlier else (self.call,)
        changed = [name for name in self.call if all(stored["call"].get(name) != call[name] for call in calls)]
        if "data" in changed and stored.get("software", "") in self.redivided:
            changed.remove("data")
            warn(f"{self.path} is from a version that divided this data differently, so it cannot be compared")
        has_other_file = FIRST_MODEL_PART in changed
        if has_other_file and is_rebuilt(start, stored["model"], card):
            changed.remove(FIRST_MODEL_PART)
        if changed or self.rounds < stored["rounds"]:
            difference = (
                f"differs from this one in its {' and '.join(changed)}"
                if changed
                else f"asked for {stored['rounds']} rounds"
            )
            raise ConfigError(
                f"checkpoint: the call that wrote {self.path} {difference}. Repeat that call, or use a different path"
            )
        variates = {name: np.frombuffer(raw, dtype="<f4") for name, raw in stored["variates"].items()}
        run = Run(
            model=stored["model"],
            card=card,
            module=start.module,
            first_model=start.first_model if start.card == card and not has_other_file else b"",
            experiment=start.experiment,
            history=[make_row(row) | row for row in stored["history"]],
            state=ServerState.decode(stored["state"]),
            clips=stored["clips"] and codec.decode(ClipState, stored["clips"], limit=len(stored["clips"])),
            variates=ControlVariates(variates.pop("", 0.0), variates),
            times=stored["times"],
            metrics=codec.decode(MetricReport, stored["metrics"], limit=len(stored["metrics"])),
            best_model=stored["best_model"],
            best_rounds=stored["best_rounds"],
        )
        return run, stored["finished"] and self.rounds == stored["rounds"]

    def _read(self) -> dict[str, Any]:
        try:
            data = memoryview(self.path.read_bytes())
        except OSError as error:
            raise ConfigError(f"checkpoint: {self.path} cannot be read: {error.strerror}") from error
        if hashlib.sha256(data[_DIGEST_BYTES:]).digest() != data[:_DIGEST_BYTES]:
            raise ConfigError(f"checkpoint: {self.path} is corrupt or is not a checkpoint. Use a different path")
        stored: dict[str, Any] = msgpack.unpackb(data[_DIGEST_BYTES:], use_list=False)
        # The first releases wrote format 1 without its number.
        if (stored_format := stored.get("format", 1)) != _FORMAT_VERSION:
            problem = format_mismatch_message(str(self.path), stored_format, _FORMAT_VERSION)
            raise ConfigError(f"checkpoint: {problem}. Upgrade FleetFed, or use a different path")
        return stored
