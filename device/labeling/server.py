"""Serve the labeling page on the loopback address.

Everything except the empty page needs a token. It is in the fragment of the page's address, which browsers never send.
The checks of ``Host`` and ``Origin`` keep out other sites that the same browser has open.
"""

from __future__ import annotations

import hmac
import json
import secrets
import socketserver
import sys
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from fleetfed.device.labeling.desk import Desk
from fleetfed.device.labeling.directory import ChangedError
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import web_page

HOST: Final = "127.0.0.1"
_MAX_FILE_MIB: Final = 32
_HEADERS: Final = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class Server(socketserver.ThreadingTCPServer):
    """The server of one `Desk`. Port 0 picks a free one. Raises `OSError` if the port is taken."""

    allow_reuse_address = daemon_threads = True

    def __init__(self, desk: Desk, port: int) -> None:
        self.desk = desk
        self.lock = threading.Lock()
        self.token = secrets.token_urlsafe(24)
        self.page = web_page.assemble(
            Path(__file__).with_name("browser"), ("views.js", "page.js"), media="img-src data:; media-src data:"
        )
        super().__init__((HOST, port), _Handler)
        self.port: int = self.server_address[1]

    @property
    def address(self) -> str:
        """The page's address. Anybody on this machine who has it can see and label the inputs."""
        return f"http://{HOST}:{self.port}/#{self.token}"

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Stay quiet if a browser has gone away."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = 30

    def do_GET(self) -> None:
        host = self.headers.get("Host", "")
        origin = self.headers.get("Origin", f"http://{host}" if self.command == "GET" else "")
        length = self.headers.get("Content-Length", "0")
        if not web_page.is_loopback_host(host) or origin != f"http://{host}":
            self._send(HTTPStatus.FORBIDDEN, f"open this page as http://{HOST}, through an SSH tunnel if necessary")
        elif (self.command, self.path) == ("GET", "/"):
            self._send(HTTPStatus.OK, self.server.page, "text/html")
        elif not hmac.compare_digest(self.headers.get("X-Token", "").encode(), self.server.token.encode()):
            self._send(HTTPStatus.FORBIDDEN, "each run of the command has a new address. Open the whole of the latest")
        elif not (length.isascii() and length.isdecimal() and len(length) < 12 and int(length) <= _MAX_FILE_MIB << 20):
            self._send(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"a file may have at most {_MAX_FILE_MIB} MiB")
        else:
            self._answer(self.rfile.read(int(length)))

    do_POST = do_GET  # noqa: N815 - the base class's name

    def _answer(self, body: bytes) -> None:
        try:
            with self.server.lock:
                result = self._perform(body)
        except (FleetFedError, OSError, ValueError) as error:
            self._send(HTTPStatus.CONFLICT if isinstance(error, ChangedError) else HTTPStatus.BAD_REQUEST, str(error))
        else:
            self._send(HTTPStatus.OK, json.dumps(result), "application/json")

    def _perform(self, body: bytes) -> object:
        desk, target = self.server.desk, urlsplit(self.path)
        match self.command, target.path, dict(parse_qsl(target.query)):
            case "GET", "/state", _:
                return desk.state()
            case "GET", "/view", {"id": number}:
                return desk.view(int(number))
            case "POST", "/label", {"id": number, "label": label, "before": before}:
                desk.check_unchanged(int(number), None if before == "null" else int(before))
                desk.label(int(number), None if label == "null" else int(label))
            case "POST", "/file", {"name": name}:
                return desk.add_file(name, body)
            case "POST", "/request", {"wanted": wanted}:
                desk.request_next_input(wanted == "true")
            case _:
                raise ValueError("there is no such request")
        return None

    def _send(self, status: HTTPStatus, text: str, content_type: str = "text/plain") -> None:
        content = text.encode(errors="replace")
        self.send_response(status)
        for name, value in (_HEADERS | {"Content-Type": f"{content_type}; charset=utf-8"}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: Any) -> None:
        """Log no request."""
