"""Render the dashboard as one self-contained HTML file, either live or with embedded data.

Its content comes from untrusted devices. So its script creates only text nodes, and its content security policy blocks
all other scripts, even in a copy opened from disk.
"""

from __future__ import annotations

import dataclasses
import functools
import html
import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fleetfed.sdk.client.dashboard.headline import ROUND_STAGES, headline
from fleetfed.sdk.client.dashboard.trouble import find_trouble
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.system import web_page

_ASSETS_DIRECTORY: Final = Path(__file__).with_name("browser")
_SCRIPT_FILES: Final = (
    "tip.js",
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
"""The scripts are concatenated in this order. The last one starts the page."""
_NO_DATA_JSON: Final = "null"


def render(data: str = _NO_DATA_JSON) -> str:
    """Return the page.

    Args:
        data: the `to_json` output to embed in a saved copy. Without it, the page fetches data from its server.
    """
    # The embedded data must not be able to close the element that holds it.
    return _empty_page().replace("<!-- data -->", data.replace("<", "\\u003c"))


@functools.cache
def _empty_page() -> str:
    return web_page.assemble(_ASSETS_DIRECTORY, _SCRIPT_FILES)


def content(view: View, *, now: Milliseconds) -> dict[str, object]:
    """Return everything that the page shows, by name.

    Args:
        view: the state of the fleet.
        now: unix milliseconds.
    """
    parts = {field.name: getattr(view, field.name) for field in dataclasses.fields(view)}
    return parts | {"stages": ROUND_STAGES, "headline": headline(view, now=now), "trouble": find_trouble(view, now=now)}


def to_json(value: Any) -> str:
    """Return JSON that browsers can parse: NaN and infinity become null."""
    try:
        return json.dumps(value, default=to_table, allow_nan=False)
    except ValueError:
        return json.dumps(_replace_non_finite(json.loads(json.dumps(value, default=to_table))))


def _replace_non_finite(value: Any) -> Any:
    match value:
        case float():
            return value if math.isfinite(value) else None
        case dict():
            return {key: _replace_non_finite(item) for key, item in value.items()}
        case list():
            return [_replace_non_finite(item) for item in value]
        case _:
            return value


def saved_copy(view: View, *, now: Milliseconds, result: Sequence[str] = ()) -> str:
    """Return a snapshot of the dashboard as one portable file. It ends with the lines of ``result``, if any."""
    copy = render(to_json(content(view, now=now) | {"saved": now}))
    if not result:
        return copy
    heading = '<div class="heading"><h2 id="result-title">Result</h2></div>'
    paragraphs = "".join(f"<p>{html.escape(line.strip(), quote=False)}</p>" for line in result)
    section = f'<section id="result" class="card" aria-labelledby="result-title">{heading}{paragraphs}</section>'
    return copy.replace("</main>", f"{section}\n</main>", 1)
