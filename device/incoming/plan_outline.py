"""Read the basic fields of a plan that this FleetFed version does not understand, so that it can be declined."""

from __future__ import annotations

from typing import Any

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.envelope import open_body, parse_header
from fleetfed.shared.wire.messages import Plan


def read_outline(message: bytes) -> Plan:
    """Return a stub with a verified plan's round, times and selection. The stub must never be executed.

    Raises:
        RemoteProtocolError: These fields are invalid.
    """
    header = parse_header(message)
    body = open_body(header.fields, message[header.size :])
    table = codec.unpack(body, limit=len(body))
    outline = _only(table, "round", "opened", "deadline", "expires", "nonce") | {
        "purpose": StatisticsQuery(),
        "eligibility": _only(table.get("eligibility"), "fraction"),
    }
    encoded = codec.encode(outline)
    return codec.decode(Plan, encoded, limit=len(encoded))


def _only(table: object, *names: str) -> dict[str, Any]:
    return {name: table[name] for name in names if name in table} if isinstance(table, dict) else {}
