"""The dashboard's HTTP server: serves the page and its data on localhost, and forwards its buttons' commands.

Other users of the machine, and any page open in the browser, can also connect to 127.0.0.1. Therefore:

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

With ``?task=NAME``, a request applies to that task instead of the client's own task.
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
from fleetfed.shared.system.web_page import is_loopback_host
from fleetfed.shared.wire.messages import Command

DEFAULT_HOST: Final = "127.0.0.1"
ALLOWED_COMMANDS: Final = frozenset(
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
"""The commands of the page's buttons. Those that handle keys or files are available only on the command line."""
_MAX_COMMAND_BYTES: Final = 16_384
_MAX_HEADER_BYTES: Final = 1 << 16
"""The limit is high because a browser sends the cookies of every server that ever ran on this host."""
_HTML_CONTENT_TYPE: Final = "text/html"
_JSON_CONTENT_TYPE: Final = "application/json"
_SECURITY_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class ChangeTracker:
    """The page's data as JSON, in parts: each tab receives only the parts that changed since its last request."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: dict[str, object] = {}
        self._texts: dict[str, tuple[int, str]] = {}
        self._revision = 0

    def since(self, revision: int, values: Mapping[str, Any]) -> str:
        """Store the current values, and return those that changed after this revision."""
        with self._lock:
            changed = {name for name, value in values.items() if self._values.get(name, self) != value}
            if changed:
                self._revision += 1
                self._texts |= {name: (self._revision, page.to_json(values[name])) for name in changed}
                self._values = dict(values)
            parts = [f'"{name}":{text}' for name, (changed_in, text) in self._texts.items() if changed_in > revision]
            return f'{{"number":{self._revision},"now":{unix_ms()},"parts":{{{",".join(parts)}}}}}'


class Dashboard:
    """Serves the pages of all tasks of a client's fleet. Use as an asynchronous context manager.

    Args:
        client: a connected client.
        host: the address to listen on. Requests must still name this machine as localhost.
        port: the port to listen on, or 0 for any free one.
        read_only: whether to hide the buttons and device names, and to reject commands. It is always true for a viewer
            or a site operator.
        config: the configuration file to name in the commands shown on the page; empty if they need none.

    Attributes:
        feed: the `Feed` of the client's own task.
    """

    def __init__(
        self,
        client: ControlClient,
        *,
        host: str = DEFAULT_HOST,
        port: int = 0,
        read_only: bool = False,
        config: str = "",
    ) -> None:
        self._feeds = TaskFeeds(client)
        self.feed = self._feeds.own
        self.read_only = read_only or not controls_fleet(client.identity.certificate)
        self.token = secrets.token_urlsafe(24)
        self._host = host
        self._port = port
        self._changes: defaultdict[str, ChangeTracker] = defaultdict(ChangeTracker)
        self._devices = DeviceDirectory()
        self._names_task: asyncio.Task[None] | None = None
        self._redirect_directories: list[Path] = []
        self._static_content = {"read_only": self.read_only, "config": config}

    async def __aenter__(self) -> Self:
        """Begin to follow the fleet and to serve the page.

        Raises:
            ConfigError: the port cannot be listened on.
        """
        server = web.Server(
            self._handle_request, access_log=None, auto_decompress=False, max_field_size=_MAX_HEADER_BYTES
        )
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
        self._feed_task = asyncio.create_task(self.feed.run(), name="dashboard-feed")
        if not self.read_only:
            self._names_task = asyncio.create_task(self._devices.follow_names(self.feed.client), name="dashboard-names")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._feed_task.cancel()
        if self._names_task is not None:
            self._names_task.cancel()
        for directory in self._redirect_directories:
            shutil.rmtree(directory, ignore_errors=True)
        await self._runner.cleanup()
        await self._feeds.close()
        with contextlib.suppress(asyncio.CancelledError, FleetFedError):
            await self._feed_task

    @property
    def address(self) -> str:
        """The page's address with its token: anybody who has it can use the page's buttons."""
        return f"http://{DEFAULT_HOST}:{self._port}/#{self.token}"

    async def open_in_browser(self) -> None:
        """Open the page through a redirect file that only this user can read, as Jupyter does. Exiting deletes it."""
        # Browsers in a Snap, as on Ubuntu, can read neither /tmp nor hidden directories, only the home directory.
        snaps = Path.home() / "snap"
        directory = Path(tempfile.mkdtemp(prefix="fleetfed-", dir=snaps.parent if snaps.is_dir() else None))
        self._redirect_directories.append(directory)
        file = directory / "dashboard.html"
        file.write_text(f'<meta http-equiv="refresh" content="0;url={self.address}"><a href="{self.address}">Open</a>')
        await asyncio.to_thread(webbrowser.open, file.as_uri())

    async def wait(self) -> None:
        """Wait until the fleet can no longer be followed, and raise the cause."""
        await self._feed_task

    # --- Answers ------------------------------------------------------------------------------------------------------

    async def _handle_request(self, request: web.BaseRequest) -> web.Response:
        """Return the response to one request."""
        try:
            _check_host(request)
            if request.path == "/":
                return _response(page.render(), _HTML_CONTENT_TYPE)
            token = request.headers.get("x-token", "").encode(errors="replace")
            if not hmac.compare_digest(token, self.token.encode()):
                raise _Rejection(HTTPStatus.FORBIDDEN, "open the address that `fleetfed dashboard` printed")
            try:
                feed = self._feeds.get(request.query.get("task", ""))
            except FleetFedError as error:
                raise _Rejection(HTTPStatus.CONFLICT, str(error)) from error
            changes = self._changes[feed.view.task]
            # Serializing a large fleet is slow, so it runs in a thread.
            match request.method, request.path:
                case "GET", "/view":
                    after = _parse_integer(request.query.get("after", "0"))
                    return _response(
                        await asyncio.to_thread(self._changes_since, changes, feed, after), _JSON_CONTENT_TYPE
                    )
                case "GET", "/devices":
                    return _response(page.to_json(await self._device_page(feed, request)), _JSON_CONTENT_TYPE)
                case "GET", "/copy":
                    return _response(
                        await asyncio.to_thread(page.saved_copy, feed.view, now=unix_ms()), _HTML_CONTENT_TYPE
                    )
                case "POST", "/command":
                    return _response(page.to_json(await self._forward_command(feed, request)), _JSON_CONTENT_TYPE)
            raise _Rejection(HTTPStatus.NOT_FOUND, "this page does not exist")
        except _Rejection as rejection:
            return _response(json.dumps({"error": rejection.reason}), _JSON_CONTENT_TYPE, rejection.status)
        except (RejectedError, NoAnswerError) as error:
            return _response(json.dumps({"error": str(error)}), _JSON_CONTENT_TYPE, HTTPStatus.CONFLICT)

    def _changes_since(self, changes: ChangeTracker, feed: Feed, revision: int) -> str:
        return changes.since(
            revision, page.content(self._devices.with_names(feed.view), now=unix_ms()) | self._static_content
        )

    async def _device_page(self, feed: Feed, request: web.BaseRequest) -> Table:
        if await self._feeds.is_away(feed):
            raise _Rejection(HTTPStatus.CONFLICT, "the list is out of date, because the coordinator is offline")
        return await self._devices.page(feed.client, request.query)

    async def _forward_command(self, feed: Feed, request: web.BaseRequest) -> Table:
        """Send a command of the page's buttons to the coordinator, and return its answer."""
        if self.read_only:
            raise _Rejection(HTTPStatus.FORBIDDEN, "this page is read-only")
        if request.content_length is None:
            raise _Rejection(HTTPStatus.LENGTH_REQUIRED, "a command needs a Content-Length header")
        if request.content_length > _MAX_COMMAND_BYTES:
            raise _Rejection(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"a command must not exceed {_MAX_COMMAND_BYTES} bytes"
            )
        try:
            body = json.loads(await request.read())
            command = Command(body["command"])
            arguments = dict(body.get("arguments", {}))
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise _Rejection(HTTPStatus.BAD_REQUEST, "the request is not a valid command") from error
        if command not in ALLOWED_COMMANDS:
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

    def __init__(self, status: HTTPStatus, reason: str) -> None:
        self.status = status
        self.reason = reason
        super().__init__(reason)


def _response(text: str, content_type: str, status: HTTPStatus = HTTPStatus.OK) -> web.Response:
    return web.Response(text=text, content_type=content_type, status=status, headers=_SECURITY_HEADERS)


def _check_host(request: web.BaseRequest) -> None:
    if not is_loopback_host(request.headers.get("host", "")):
        raise _Rejection(HTTPStatus.MISDIRECTED_REQUEST, "open the page at http://127.0.0.1")


def _parse_integer(text: str) -> int:
    """Return the number in a query parameter, or -1 if it is not a number."""
    return int(text) if text.isdecimal() and len(text) < 16 else -1
