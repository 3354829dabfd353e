"""Check JSON messages against the published AsyncAPI document."""

from __future__ import annotations

import json
from typing import Any

import jsonschema

from fleetfed_testing.documents import ROOT


def documented(channel: str, payload: str | bytes) -> Any:
    """Parse a message, and fail unless it is what the document describes for the channel."""
    document, message = json.loads((ROOT / "docs/reference/asyncapi.json").read_text()), json.loads(payload)
    jsonschema.Draft7Validator(document | document["channels"][channel]["messages"][channel]["payload"]).validate(
        message
    )
    return message
