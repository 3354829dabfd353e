"""Describe every format that programs exchange or store, and write the description to ``formats.txt``.

While CHANGELOG.md calls the recorded version unreleased, the file is simply written again. After its release a change
is rejected until `FORMAT` and the minor version are raised.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import importlib
import re
import struct
import sys
import typing
from pathlib import Path

from fleetfed.shared.version import FORMAT, VERSION

ROOT = Path(__file__).parents[2]
RECORD = Path(__file__).with_name("formats.txt")
_PACKAGES = ("shared", "device", "gateway", "broker", "cloud_coordinator", "models", "sdk")
_DECODED = re.compile(r"(?:codec\.decode|decoded_document|Encoded|config\.build)\((?:\w+, )?(_?[A-Z]\w+)[,)]")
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
            lines.add(f"{hint.__name__}.{field.name}: {_describe(hints[field.name], lines)}{default}".rstrip())
    return hint.__name__


def describe() -> list[str]:
    """Return one sorted line for each field, binary layout and table that the sources have."""
    lines: set[str] = set()
    for path in (path for package in _PACKAGES for path in (ROOT / package).rglob("*.py")):
        text, name = path.read_text(), ".".join(path.relative_to(ROOT).with_suffix("").parts)
        whole = name.startswith("shared.wire.") and path.stem not in ("chunks", "blobs", "envelope")
        decoded = set(_DECODED.findall(text)) - {*_CONFIGS, "StoredOptimizer"}
        # MQTT's packets and TensorFlow's files are the formats of others.
        if not (whole or decoded or _STORED.search(text)) or re.search(r"\.(mqtt|models)\.", name):
            continue
        module = importlib.import_module(f"fleetfed.{name}")
        for key, value in vars(module).items():
            own = isinstance(value, type) and value.__module__ == module.__name__
            if key in decoded or (own and (whole or hasattr(value, "decode") or key == "MessageKind")):
                _describe(value, lines)
            elif isinstance(value, struct.Struct):
                lines.add(f"layout {name}.{key}: {value.format}")
            elif isinstance(value, str) and not key.startswith("__") and "CREATE TABLE" in value:
                lines.add(f"tables {name}.{key}: {hashlib.sha256(''.join(value.split()).encode()).hexdigest()[:16]}")
            elif type(value).__name__ == "Table" and hasattr(value, "columns"):
                lines.update(f"column {value.name}.{each.name}: {type(each.type).__name__}" for each in value.columns)
    return [f"FleetFed {VERSION}, format {FORMAT}", *sorted(lines)]


def objection(recorded: list[str], current: list[str], changelog: str) -> str:
    """Return why ``current`` may not replace the recorded description; empty if it may."""
    (old, old_format), (new, new_format) = (re.findall(r"[\d.]+", each[0]) for each in (recorded, current))
    changed = sorted(set(recorded[1:]) ^ set(current[1:]))
    if f"## {old} (unreleased)" in changelog or (not changed and old_format == new_format):
        return ""
    if int(new_format) > int(old_format) and new.split(".")[:2] != old.split(".")[:2]:
        return ""
    return "\n  ".join((f"{old} is released: raise FORMAT and the minor version in shared/version.py for", *changed))


if __name__ == "__main__":
    found = describe()
    if problem := objection(RECORD.read_text().splitlines(), found, (ROOT / "CHANGELOG.md").read_text()):
        sys.exit(problem)
    RECORD.write_text("\n".join((*found, "")))
