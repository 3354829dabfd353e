"""The dashboard's HTTP server: serves the page and its data on localhost, and forwards its buttons' commands.

Other users of the machine, and any page that the browser has open, can connect to 127.0.0.1 as well. So:

- Everything except the empty page needs a token. It is in the URL fragment (``#``), which browsers never send.
- The requested host name must be this machine's. Otherwise an attacker could point their own name here (DNS rebinding),
  and their page could read the responses.
- Only the commands of the page's buttons are allowed.
- The token is never on a command line, which every user can read. The browser opens a private file that redirects.

The page polls for changes every second. A stream would avoid polling, but a browser opens only six connections to one
address, so the seventh tab would hang.

    =====  =========  ==========================================================
    GET    /          the page, without data
    GET    /view      what changed since ``?after=NUMBER``
    GET    /devices   one page of the devices that match ``?search=TEXT`` and other filters
    GET    /copy      the page with its data inside
    POST   /command   ``{"command": …, "arguments": …}``, for the coordinator
    =====  =========  ==========================================================

With ``?task=NAME``, a request is for another task than the client's.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import secrets
import shutil
import tempfile
import threading
import webbrowser
from collections import defaultdict
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Self

from aiohttp import web

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard import page
from fleetfed.sdk.client.dashboard.devices import DeviceDirectory
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.sdk.client.dashboard.task_feeds import TaskFeeds
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.access import controls_fleet
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.tables import Table
from fleetfed.shared.errors import ConfigError, FleetFedError
from fleetfed.shared.wire.messages import Command

HOST: Final = "127.0.0.1"
ALLOWED: Final = frozenset(
    {
        Command.ROUND_START,
        Command.ROUND_PAUSE,
        Command.ROUND_RESUME,
        Command.ROUND_ABORT,
        Command.MODEL_ROLLBACK,
        Command.RELEASE_PROMOTE,
        Command.RELEASE_ROLLBACK,
        Command.RELEASE_HOLD,
        Command.FLEET_UNQUARANTINE,
    }
)
"""What the page may ask for. Keys and files stay with the command line."""
_NAMES: Final = frozenset({"127.0.0.1", "localhost", "[::1]"})
_MAX_COMMAND: Final = 16_384
"""Bytes of a command."""
_MAX_HEADER: Final = 1 << 16
"""Bytes of one request header: a browser sends the cookies of every program that ever served a page here."""
_HTML: Final = "text/html"
_JSON: Final = "application/json"
_SECURITY_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class Changes:
    """The page's data as JSON, in parts: each tab receives only the parts that changed since its last request."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: dict[str, object] = {}
        self._texts: dict[str, tuple[int, str]] = {}
        self._number = 0

    def since(self, number: int, values: Mapping[str, Any]) -> str:
        """Store the current values; return those that changed after the answer with this number."""
        with self._lock:
            changed = {name for name, value in values.items() if self._values.get(name, self) != value}
            if changed:
                self._number += 1
                self._texts |= {name: (self._number, page.to_json(values[name])) for name in changed}
                self._values = dict(values)
            parts = [f'"{name}":{text}' for name, (at, text) in self._texts.items() if at > number]
            return f'{{"number":{self._number},"now":{unix_ms()},"parts":{{{",".join(parts)}}}}}'


class Dashboard:
    """Serves the pages of all tasks of a client's fleet. Use as an asynchronous context manager.

    Args:
        client: a connected client.
        host: the address to listen on. Requests must still name this machine as localhost.
        port: the port to listen on, or 0 for any free one.
        read_only: whether the page has no buttons and no device names, and commands are rejected. That is always so
            for a viewer or a site operator.
        config: the configuration file that the commands shown on the page must name, or empty if they need none.

    Attributes:
        feed: the source of the data of the client's own task.
    """

    def __init__(
        self, client: ControlClient, *, host: str = HOST, port: int = 0, read_only: bool = False, config: str = ""
    ) -> None:
        self._feeds = TaskFeeds(client)
        self.feed = self._feeds.own
        self.read_only = read_only or not controls_fleet(client.identity.certificate)
        self.token = secrets.token_urlsafe(24)
        self._host = host
        self._port = port
        self._changes: defaultdict[str, Changes] = defaultdict(Changes)
        self._devices = DeviceDirectory()
        self._naming: asyncio.Task[None] | None = None
        self._redirects: list[Path] = []
        self._fixed = {"read_only": self.read_only, "config": config}

    async def __aenter__(self) -> Self:
        """Begin to follow the fleet and to serve the page.

        Raises:
            ConfigError: the port cannot be listened on.
        """
        server = web.Server(self._answer, access_log=None, auto_decompress=False, max_field_size=_MAX_HEADER)
        self._runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, self._host, self._port).start()
        except OSError as error:
            await self._runner.cleanup()
            raise ConfigError(
                f"cannot listen on port {self._port}: {error.strerror}. Use a different --port."
            ) from error
        self._port = self._runner.addresses[0][1]
        self._following = asyncio.create_task(self.feed.run(), name="dashboard-feed")
        if not self.read_only:
            self._naming = asyncio.create_task(self._devices.follow_names(self.feed.client), name="dashboard-names")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._following.cancel()
        if self._naming is not None:
            self._naming.cancel()
        for directory in self._redirects:
            shutil.rmtree(directory, ignore_errors=True)
        await self._runner.cleanup()
        await self._feeds.close()
        with contextlib.suppress(asyncio.CancelledError, FleetFedError):
            await self._following

    @property
    def address(self) -> str:
        """The page's address with its token: anybody who has it can use the page's buttons."""
        return f"http://{HOST}:{self._port}/#{self.token}"

    async def open_in_browser(self) -> None:
        """Open the page through a file that only this user can read, as Jupyter does. It is deleted at the end."""
        # Browsers in a Snap, as on Ubuntu, can read neither /tmp nor hidden directories, only the home directory.
        snaps = Path.home() / "snap"
        directory = Path(tempfile.mkdtemp(prefix="fleetfed-", dir=snaps.parent if snaps.is_dir() else None))
        self._redirects.append(directory)
        file = directory / "dashboard.html"
        file.write_text(f'<meta http-equiv="refresh" content="0;url={self.address}"><a href="{self.address}">Open</a>')
        await asyncio.to_thread(webbrowser.open, file.as_uri())

    async def wait(self) -> None:
        """Wait until the fleet can no longer be followed, and raise the cause."""
        await self._following

    # --- Answers ------------------------------------------------------------------------------------------------------

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        """Return the response to one request."""
        try:
            _check_host(request)
            if request.path == "/":
                return _response(page.render(), _HTML)
            token = request.headers.get("x-token", "").encode(errors="replace")
            if not hmac.compare_digest(token, self.token.encode()):
                raise _Rejection(HTTPStatus.FORBIDDEN, "open the address that `fleetfed dashboard` printed")
            try:
                feed = self._feeds.get(request.query.get("task", ""))
            except FleetFedError as error:
                raise _Rejection(HTTPStatus.CONFLICT, str(error)) from error
            changes = self._changes[feed.view.task]
            # Pages of a large fleet take long to write, so a thread does it.
            match request.method, request.path:
                case "GET", "/view":
                    after = _whole(request.query.get("after", "0"))
                    return _response(await asyncio.to_thread(self._changes_since, changes, feed, after), _JSON)
                case "GET", "/devices":
                    return _response(page.to_json(await self._device_page(feed, request)), _JSON)
                case "GET", "/copy":
                    return _response(await asyncio.to_thread(page.saved_copy, feed.view, now=unix_ms()), _HTML)
                case "POST", "/command":
                    return _response(page.to_json(await self._command(feed, request)), _JSON)
            raise _Rejection(HTTPStatus.NOT_FOUND, "this page does not exist")
        except _Rejection as rejection:
            return _response(json.dumps({"error": rejection.why}), _JSON, rejection.status)
        except (RejectedError, NoAnswerError) as error:
            return _response(json.dumps({"error": str(error)}), _JSON, HTTPStatus.CONFLICT)

    def _changes_since(self, changes: Changes, feed: Feed, number: int) -> str:
        return changes.since(number, page.content(self._devices.with_names(feed.view), now=unix_ms()) | self._fixed)

    async def _device_page(self, feed: Feed, request: web.BaseRequest) -> Table:
        if await self._feeds.is_away(feed):
            raise _Rejection(HTTPStatus.CONFLICT, "the list is out of date, because the coordinator is offline")
        return await self._devices.page(feed.client, request.query)

    async def _command(self, feed: Feed, request: web.BaseRequest) -> Table:
        """Send a command of the page's buttons to the coordinator, and return its answer."""
        if self.read_only:
            raise _Rejection(HTTPStatus.FORBIDDEN, "this page is read-only")
        if request.content_length is None:
            raise _Rejection(HTTPStatus.LENGTH_REQUIRED, "a command needs a Content-Length header")
        if request.content_length > _MAX_COMMAND:
            raise _Rejection(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"a command must not exceed {_MAX_COMMAND} bytes")
        try:
            asked = json.loads(await request.read())
            command = Command(asked["command"])
            arguments = dict(asked.get("arguments", {}))
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise _Rejection(HTTPStatus.BAD_REQUEST, "the request is not a valid command") from error
        if command not in ALLOWED:
            raise _Rejection(HTTPStatus.FORBIDDEN, f"{command} is available only on the command line")
        if await self._feeds.is_away(feed):
            # Otherwise the button would wait for the client's whole timeout.
            raise _Rejection(
                HTTPStatus.CONFLICT, "nothing was sent, because the coordinator is offline. Try again when it is back."
            )
        result = await feed.client.request(command, arguments)
        feed.refresh()
        return result


class _Rejection(Exception):  # noqa: N818
    """A rejected request, with its HTTP status and the reason."""

    def __init__(self, status: HTTPStatus, why: str) -> None:
        self.status = status
        self.why = why
        super().__init__(why)


def _response(text: str, content_type: str, status: HTTPStatus = HTTPStatus.OK) -> web.Response:
    return web.Response(text=text, content_type=content_type, status=status, headers=_SECURITY_HEADERS)


def _check_host(request: web.BaseRequest) -> None:
    name, _, port = request.headers.get("host", "").rpartition(":")
    if (name if port.isdecimal() else port) not in _NAMES:
        raise _Rejection(HTTPStatus.MISDIRECTED_REQUEST, "open the page at http://127.0.0.1")


def _whole(text: str) -> int:
    """Return a request's number; -1 if it is not a number."""
    return int(text) if text.isdecimal() and len(text) < 16 else -1
