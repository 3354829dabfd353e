"""Assemble a page into one HTML file, and recognize the requests that come from this machine's own browser."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_SHARED_DIRECTORY: Final = Path(__file__).with_name("browser")
_LOOPBACK_NAMES: Final = frozenset({"127.0.0.1", "localhost", "[::1]"})


def assemble(directory: Path, scripts: Iterable[str], *, media: str = "img-src data:") -> str:
    """Return a directory's ``page.html`` with its ``page.css``, its scripts and a policy that blocks all others."""
    style = "\n".join(path.read_text("utf-8") for path in (_SHARED_DIRECTORY / "base.css", directory / "page.css"))
    paths = _SHARED_DIRECTORY / "element.js", *(directory / name for name in scripts)
    script = '"use strict";\n' + "\n".join(path.read_text("utf-8") for path in paths)
    policy = (
        f"default-src 'none'; script-src {_csp_hash(script)}; style-src {_csp_hash(style)}; connect-src 'self'; "
        f"{media}; base-uri 'none'; form-action 'none'"
    )
    page = (directory / "page.html").read_text("utf-8")
    return (
        page.replace("<!-- policy -->", policy)
        .replace("<!-- style -->", f"<style>{style}</style>")
        .replace("<!-- script -->", f"<script>{script}</script>")
    )


def _csp_hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


def is_loopback_host(header: str) -> bool:
    """Return whether a ``Host`` header names this machine. A tunnel may have any port."""
    name, _, port = header.rpartition(":")
    return (name if port.isdecimal() else header) in _LOOPBACK_NAMES
