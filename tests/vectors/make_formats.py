"""Describe every format that programs exchange or store, and write the description to ``formats.txt``.

Unless `FORMAT_VERSION` is raised, the description may differ from the previous release's in ``releases/`` only by
compatible additions, because the two run in one fleet. Of an older release, only the stored data must stay readable.
So its fields must remain, and any may be added.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import re
import sqlite3
import struct
import sys
import typing
from contextlib import closing
from pathlib import Path

from fleetfed.shared.version import FORMAT_VERSION, VERSION
from fleetfed.shared.wire.bulletin import TOPIC_BY_KIND

ROOT = Path(__file__).parents[2]
RECORD = Path(__file__).with_name("formats.txt")
RELEASES = Path(__file__).with_name("releases")
_FROZEN = {"QuarantineList", "Policy"}
"""Classes that take no additions. Gateways must encode a quarantine list again to the same bytes. A member accepts no
manifest under a policy that it does not understand, so it would miss every rollback."""
_REPLIES = {
    *("Manifest", "Release", "BlobRef", "Revocations"),
    *("RoundEnd", "Cosign", "Decline", "Receipt", "Proposal", "Commit", "Reveal", "Results", "RoundResult"),
    *("Presence", "DeviceCount", "DeviceList", "DeviceSummary", "Telemetry", "Need"),
}
"""Classes that take no must-understand fields, because their readers cannot decline, or would miss a rollback. The plan
and the card take them instead."""
_VIEWS = {"_AnyPresence"}
"""Classes that are never encoded. They only read a part of another class."""
_MOVED = {
    "shared.data.formats.example_store": "shared.data.store",
    "shared.data.formats.retention": "shared.data.retention",
    "shared.data.readings.logs.reader": "shared.data.readings.log_reader",
    "shared.training.feature_store": "shared.data.feature_store",
}
"""The name under which the released descriptions know a module that has moved."""
_PACKAGES = ("shared", "device", "gateway", "broker", "cloud_coordinator", "models", "sdk")
_DECODED = re.compile(
    r"(?:codec\.decode|decoded_document|Encoded|(?:config|schema)\.build)\((?:\w+, )?(_?[A-Z]\w+)[,)]"
)
_STORED = re.compile(r"struct\.Struct\(|CREATE TABLE|MetaData\(\)|codec\.decode\(cls")
_CONFIGS = {"BrokerConfig", "DeviceConfig", "GatewayConfig", "CoordinatorConfig", "EnrollConfig"}


def _describe(hint: object, lines: set[str]) -> str:
    """Return the name of a type, and add a line for each field or member of the classes in it."""
    if getattr(typing.get_origin(hint), "__name__", "") in ("ndarray", "NDArray"):
        # How an array's type is spelled depends on the versions of NumPy and Python.
        return "array"
    if arguments := typing.get_args(hint):
        origin = typing.get_origin(hint)
        name = origin.__name__ if origin in (tuple, dict) else ""
        return f"{name}[{', '.join(_describe(each, lines) for each in arguments)}]"
    if not isinstance(hint, type):
        return getattr(hint, "__name__", None) or repr(hint)
    if issubclass(hint, enum.Enum):
        lines.update(f"{hint.__name__} = {member.value}" for member in hint)
    elif dataclasses.is_dataclass(hint):
        hints = typing.get_type_hints(hint, include_extras=True)
        for field in dataclasses.fields(hint):
            plain = isinstance(field.default, int | float | str | bytes)
            default = f" = {field.default!s}" if plain else ""
            line = f"{hint.__name__}.{field.name}: {_describe(hints[field.name], lines)}{default}".rstrip()
            marks = [f" ({mark})" for mark in ("must_understand", "sparse") if mark in field.metadata]
            lines.add(line + "".join(marks[:1]))
    return hint.__name__


def _column(table: str, name: str, kind: str, *, optional: object) -> str:
    return f"column {table}.{name}: {kind}{' (optional)' if optional else ''}"


def _sqlite_columns(owner: str, script: str) -> list[str]:
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(script)
        rows = database.execute(
            'SELECT t.name, c.name, c.type, NOT c."notnull" OR c.dflt_value IS NOT NULL '
            "FROM sqlite_master t, pragma_table_info(t.name) c"
        )
        return [_column(f"{owner}/{table}", name, kind, optional=optional) for table, name, kind, optional in rows]


def describe() -> list[str]:
    """Return one sorted line for each field, binary layout and table that the sources have."""
    # A device rejects a whole bulletin that has an unknown kind of message.
    lines = {f"layout bulletin: {' '.join(kind.name for kind in TOPIC_BY_KIND)}"}
    for path in (path for package in _PACKAGES for path in (ROOT / package).rglob("*.py")):
        text, name = path.read_text(), ".".join(path.relative_to(ROOT).with_suffix("").parts)
        whole = name.startswith(("shared.wire.", "shared.control.commands")) and path.stem not in (
            "chunks",
            "blobs",
            "envelope",
        )
        decoded = set(_DECODED.findall(text)) - {*_CONFIGS, "StoredOptimizer"}
        # MQTT's packets and TensorFlow's files are the formats of others.
        if not (whole or decoded or _STORED.search(text)) or re.search(r"\.(mqtt|models)\.", name):
            continue
        module = importlib.import_module(f"fleetfed.{name}")
        name = _MOVED.get(name, name)
        for key, value in vars(module).items():
            own = isinstance(value, type) and value.__module__ == module.__name__
            if key in decoded or (own and (whole or hasattr(value, "decode") or key == "MessageKind")):
                _describe(value, lines)
            elif isinstance(value, struct.Struct):
                lines.add(f"layout {name}.{key}: {value.format}")
            elif isinstance(value, str) and not key.startswith("__") and "CREATE TABLE" in value:
                # Several roles have a package `storage`, so its tables are named after the role.
                packages = name.split(".")[:-1]
                owner = packages[0 if packages[-1] == "storage" else -1]
                lines.update(_sqlite_columns(owner, value))
            elif type(value).__name__ == "Table" and hasattr(value, "columns"):
                lines.update(
                    _column(
                        value.name, each.name, type(each.type).__name__, optional=each.nullable or each.server_default
                    )
                    for each in value.columns
                )
    return [f"FleetFed {VERSION}, format {FORMAT_VERSION}", *sorted(lines)]


def _owner(line: str) -> str:
    return line.partition(".")[0]


def _extends(new: str, old: str) -> bool:
    """Return whether a union of tagged classes has gained further ones, or a field with a default is now optional."""
    if (field := re.fullmatch(r"(\S+): (.+) = \S+", old)) and new == f"{field[1]}: [{field[2]}, NoneType] (sparse)":
        return True
    return bool(re.fullmatch(r"\S+: \[\w+(, \w+)+\]", old)) and new.startswith(f"{old[:-1]}, ")


def _fields_of(layout: str) -> set[tuple[int, str]]:
    """Return the offset and the code of each field in a `struct` format, and its size. Padding is no field."""
    fields = {(struct.calcsize(layout[: each.start()]), each[0]) for each in re.finditer(r"\d*[a-wyzA-Z?]", layout)}
    return {*fields, (struct.calcsize(layout), f"end of {layout[0]}")}


def _uses_padding(new: str, old: str) -> bool:
    """Return whether a binary layout has only gained fields where it had padding."""
    (name, _, before), (new_name, _, after) = old.partition(": "), new.partition(": ")
    is_padded = name.startswith("layout ") and re.fullmatch(r"[<>!=]\w*x\w*", before)
    return bool(is_padded) and name == new_name and _fields_of(before) <= _fields_of(after)


def _comparable(description: list[str]) -> set[str]:
    """Return the lines of a description, without views and without the software's version as a default."""
    version = description[0].split()[1].rstrip(",")
    return {line.replace(f"= {version}", "= VERSION") for line in description[1:] if _owner(line) not in _VIEWS}


def incompatible(released: list[str], current: list[str], *, is_previous: bool = True) -> list[str]:
    """Return the changes with which this version could not read a release's data, or work with the previous one."""
    if released[0].split()[-1] != current[0].split()[-1]:
        return []
    before, after = _comparable(released), _comparable(current)
    gone, added = before - after, after - before
    if not is_previous:
        gone = {old for old in gone if not any(_uses_padding(new, old) for new in added)}
    found = [f"changed or removed: {old}" for old in gone if not any(_extends(new, old) for new in added)]
    if not is_previous:
        return sorted(found)
    owners = set(map(_owner, released))
    for line in added:
        owner = _owner(line)
        if (
            owner not in owners
            or line.startswith("layout ")
            or " = " in owner
            or any(_extends(line, old) for old in gone)
        ):
            continue
        allowed = ("(sparse)",) if owner in _REPLIES else ("(sparse)", "(must_understand)", "(optional)")
        if owner in _FROZEN or not line.endswith(allowed):
            found.append(f"not a compatible addition: {line}")
    return sorted(found)


def previous_release() -> str:
    """Return the release whose fixtures `make fixtures` has added last."""
    return Path((RELEASES / "SHA256SUMS").read_text().split()[-1]).parts[0]


def objections(current: list[str]) -> list[str]:
    """Return the incompatible changes since any release."""
    found = []
    for path in sorted(RELEASES.glob("*/formats.txt")):
        release = path.parent.name
        changes = incompatible(path.read_text().splitlines(), current, is_previous=release == previous_release())
        found += (f"{change} (since {release})" for change in changes)
    return found


if __name__ == "__main__":
    found = describe()
    if problems := objections(found):
        sys.exit("\n  ".join(('See "Add a message field" in docs/contributing/extend.md:', *problems)))
    RECORD.write_text("\n".join((*found, "")))
