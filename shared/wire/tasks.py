"""Let the messages of several tasks share one topic tree. A task trains one model.

Each task's code uses the topics of `fleetfed.shared.wire.topics` as if it were alone. This module translates them. The
default task has the empty name, and its topics and payloads are not translated. For a named task:

======================  ============================================================================================
broadcast               ``b/{task}/{what}``. Presence, trust metadata and revocations exist once for the whole fleet.
chunk                   ``b/blob/{task}-{hash}/{index}``
member's message        the same topic, with the task's name before the payload
retained member topic   one bundle with a part for each task, because a connection has only one will
======================  ============================================================================================

So access lists need not know tasks. The name is not signed, but each signed header has a hash of fleet and task.

>>> to_wire("camera", "ff1/demo/north/b/plan", b"plan")
('ff1/demo/north/b/camera/plan', b'plan')
>>> from_wire(*to_wire("camera", "ff1/demo/north/d/d-07/up/update", b"chunk"))
('camera', 'ff1/demo/north/d/d-07/up/update', b'chunk')
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import Length
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.topics import VERB_RULES, Broadcast

DEFAULT_TASK_NAME: Final = "default"
"""The display name of the task whose internal name is empty."""

_NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9_-]{0,23}")
_BLOB_TOPIC_LEVEL: Final = "blob"
_RESERVED_NAMES: Final = frozenset({DEFAULT_TASK_NAME, _BLOB_TOPIC_LEVEL, *Broadcast})
_FLEET_WIDE_BROADCASTS: Final = frozenset(
    {Broadcast.NODE, Broadcast.TRUST, Broadcast.REVOKED, Broadcast.REVOKED_SHORT, Broadcast.DECISIONS}
)
_BUNDLED_VERBS: Final = frozenset(verb for verb, rule in VERB_RULES.items() if rule.retain) - _FLEET_WIDE_BROADCASTS
# Every other payload begins with "FF" or is MessagePack, which never uses the byte 0xC1.
_NAMED_TASK_MAGIC: Final = b"\xc1T"
_BUNDLE_MAGIC: Final = b"\xc1B"

Parts = Mapping[str, bytes | None]
"""Each task's message on a retained member topic. None means that the task's last message still holds."""


@dataclass(frozen=True, slots=True)
class _Bundle:
    parts: Annotated[dict[str, bytes | None], Length(0, limits.MAX_NAMED_TASKS_PER_FLEET + 1)]


def is_name(text: str) -> bool:
    """Return whether a task may have this name."""
    return _NAME_PATTERN.fullmatch(text) is not None and text not in _RESERVED_NAMES


def check_names(names: Collection[str]) -> None:
    """Check the names of a fleet's or a device's tasks, apart from the default task.

    Raises:
        ConfigError: a name is invalid, or there are too many.
    """
    for name in names:
        if name in _RESERVED_NAMES:
            raise ConfigError(f"the task name {name!r} is reserved. Choose another name")
        if not is_name(name):
            raise ConfigError(
                f"the task name {name!r} is invalid. Use a letter from a-z, then up to 23 of a-z, 0-9, '_' and '-'"
            )
    if len(names) > limits.MAX_NAMED_TASKS_PER_FLEET:
        raise ConfigError(
            f"there are {len(names)} named tasks, but the limit is {limits.MAX_NAMED_TASKS_PER_FLEET}. Remove one first"
        )


def is_fleet_wide(topic: str) -> bool:
    """Return whether all tasks read a topic. Only the default task publishes on it."""
    return topic.rpartition("/")[2] in _FLEET_WIDE_BROADCASTS


def is_bundled(topic: str) -> bool:
    """Return whether a topic carries one part for each task."""
    return topic.rpartition("/")[2] in _BUNDLED_VERBS


def is_broadcast(topic: str) -> bool:
    """Return whether a topic is a broadcast of one task."""
    return topic.split("/", 4)[3:4] == ["b"] and not is_fleet_wide(topic)


def wire_topic(task: str, topic: str) -> str:
    """Return the name at the broker of a task's topic or filter."""
    if not task or not is_broadcast(topic):
        return topic
    levels = topic.split("/")
    if levels[4] == _BLOB_TOPIC_LEVEL:
        levels[5] = f"{task}-{levels[5]}"
    else:
        levels.insert(4, task)
    return "/".join(levels)


def to_wire(task: str, topic: str, payload: bytes) -> tuple[str, bytes]:
    """Return the topic and the payload with which a task's message is published, unless it `is_bundled`."""
    if (renamed := wire_topic(task, topic)) != topic or not task:
        return renamed, payload
    return topic, b"".join((_NAMED_TASK_MAGIC, task.encode(), b"\0", payload))


def from_wire(topic: str, payload: bytes) -> tuple[str, str, bytes]:
    """Undo `to_wire`: return the task, the topic and the payload. The task's name is not checked."""
    match topic.split("/"):
        case [*site, "b", "blob", name, index] if len(site) == 3:
            task, _, digest = name.rpartition("-")
            return task, "/".join((*site, "b", _BLOB_TOPIC_LEVEL, digest, index)), payload
        case [prefix, fleet, site, "b", task, broadcast, *sublevels] if task not in _RESERVED_NAMES:
            return task, "/".join((prefix, fleet, site, "b", broadcast, *sublevels)), payload
        case [_, _, _, kind, *_] if kind != "b" and payload.startswith(_NAMED_TASK_MAGIC):
            encoded, _, payload = payload[len(_NAMED_TASK_MAGIC) :].partition(b"\0")
            return encoded[: limits.MAX_ID_CHARACTERS].decode(errors="replace"), topic, payload
    return "", topic, payload


def bundle(parts: Parts) -> bytes:
    """Return the payload of a retained member topic."""
    if parts.keys() == {""}:
        return parts[""] or b""
    return _BUNDLE_MAGIC + codec.encode(_Bundle(dict(parts)))


def unbundle(payload: bytes) -> Parts:
    """Undo `bundle`. The tasks' names are not checked.

    Raises:
        RemoteProtocolError: as `codec.decode`.
    """
    if not payload.startswith(_BUNDLE_MAGIC):
        return {"": payload}
    return codec.decode(_Bundle, memoryview(payload)[len(_BUNDLE_MAGIC) :], limit=limits.MAX_PACKET_BYTES).parts
