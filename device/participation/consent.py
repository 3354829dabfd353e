"""Record whether the device's owner lets it take part in rounds (docs/concepts/data-protection.md).

``fleetfed-device pause`` and ``resume`` write one small file, and the running device reads it. So both commands work
whether the device runs or not, and a decision survives a restart.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fleetfed.shared import schema
from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire.codec import written_fields

POLL_INTERVAL_SECONDS: Final = 5.0
"""An idle device reads the file at this interval. A busy one reads it before it handles each event."""
_RESUME_HINT: Final = "Run `fleetfed-device resume` to take part"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Decision:
    """The file's content. Times are unix milliseconds by this machine's clock, which the fleet cannot adjust.

    Attributes:
        consented: When the owner last resumed the device; 0 for never.
        paused: Whether the owner has paused the device since then.
        until: When that pause ends; 0 for never.
    """

    consented: Milliseconds = 0
    paused: bool = False
    until: Milliseconds = 0


def pause(path: Path, *, until: Milliseconds = 0) -> None:
    """Pause the device until a Unix time, or indefinitely if ``until`` is 0. An expired pause is not consent.

    Raises:
        OSError: The file cannot be written.
    """
    previous = _Decision()
    with suppress(ValueError, schema.SchemaError):
        previous = _read(path)
    _write(path, replace(previous, paused=True, until=until))


def resume(path: Path, *, now: Milliseconds) -> None:
    """End a pause, and record the owner's consent at this Unix time.

    Raises:
        OSError: The file cannot be written.
    """
    _write(path, _Decision(consented=now))


def pause_reason(path: Path, *, required: bool, now: Milliseconds) -> str:
    """Return why the device may not take part; empty if it may. A file that cannot be read pauses the device.

    Args:
        path: The consent file.
        required: Whether the device needs its owner's consent.
        now: This machine's time, in unix milliseconds.
    """
    try:
        decision = _read(path)
    except (OSError, ValueError, schema.SchemaError) as error:
        return f"cannot read {path} ({error}). {_RESUME_HINT}"
    if required and not decision.consented:
        return f"the owner has not consented yet. {_RESUME_HINT}"
    if decision.paused and not decision.until:
        return f"the owner has paused this device. {_RESUME_HINT}"
    return f"the owner has paused this device until {format_time(decision.until)}" if now < decision.until else ""


def _read(path: Path) -> _Decision:
    try:
        return schema.build(_Decision, json.loads(path.read_bytes()), directory=path.parent)
    except FileNotFoundError:
        return _Decision()


def _write(path: Path, decision: _Decision) -> None:
    write_atomic(path, json.dumps(written_fields(decision)).encode(), mode=0o600)
