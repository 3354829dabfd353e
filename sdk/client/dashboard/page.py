"""Render the dashboard as one self-contained HTML file, either live or with embedded data.

Its content comes from untrusted devices. So its script creates only text nodes, and its content security policy blocks
all other scripts, even in a copy opened from disk.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import hashlib
import json
import math
from pathlib import Path
from typing import Any, Final

from fleetfed.sdk.client.dashboard.headline import STAGES, headline
from fleetfed.sdk.client.dashboard.trouble import find_trouble
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.control.tables import to_table

_DIRECTORY: Final = Path(__file__).with_name("browser")
_SCRIPTS: Final = (
    "element.js",
    "words.js",
    "buttons.js",
    "now.js",
    "tasks.js",
    "figures.js",
    "rounds.js",
    "classes.js",
    "fleet.js",
    "devices.js",
    "releases.js",
    "versions.js",
    "page.js",
)
"""In the order in which they are read: the last one starts."""
_NO_DATA: Final = "null"


def render(data: str = _NO_DATA) -> str:
    """Return the page.

    Args:
        data: the `to_json` output to embed in a saved copy. Without it, the page fetches data from its server.
    """
    # A copy must not be able to end the element that holds its data.
    return _empty_page().replace("<!-- data -->", data.replace("<", "\\u003c"))


@functools.cache
def _empty_page() -> str:
    style = (_DIRECTORY / "page.css").read_text()
    script = '"use strict";\n' + "\n".join((_DIRECTORY / name).read_text() for name in _SCRIPTS)
    policy = (
        f"default-src 'none'; script-src {_hash(script)}; style-src {_hash(style)}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'"
    )
    page = (_DIRECTORY / "page.html").read_text()
    return (
        page.replace("<!-- policy -->", policy)
        .replace("<!-- style -->", f"<style>{style}</style>")
        .replace("<!-- script -->", f"<script>{script}</script>")
    )


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


def content(view: View, *, now: int) -> dict[str, object]:
    """Return everything that the page shows, by name.

    Args:
        view: the state of the fleet.
        now: unix milliseconds.
    """
    parts = {field.name: getattr(view, field.name) for field in dataclasses.fields(view)}
    return parts | {"stages": STAGES, "headline": headline(view, now=now), "trouble": find_trouble(view, now=now)}


def to_json(value: Any) -> str:
    """Return JSON that browsers can parse: NaN and infinity become null."""
    try:
        return json.dumps(value, default=to_table, allow_nan=False)
    except ValueError:
        return json.dumps(_finite(json.loads(json.dumps(value, default=to_table))))


def _finite(value: Any) -> Any:
    match value:
        case float():
            return value if math.isfinite(value) else None
        case dict():
            return {key: _finite(each) for key, each in value.items()}
        case list():
            return [_finite(each) for each in value]
        case _:
            return value


def saved_copy(view: View, *, now: int) -> str:
    """Return a snapshot of the dashboard with the fleet's data embedded, as one portable file."""
    return render(to_json(content(view, now=now) | {"saved": now}))
