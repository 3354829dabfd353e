"""A minimal HTTP/1.1 server (RFC 9112): one request per connection, with limits on every size and time.

It serves metrics and the dashboard, and is not meant for a public port. Unsupported features are rejected, so no proxy
can disagree with it about where a request ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

_log = logging.getLogger(__name__)

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"
_REQUEST: Final = re.compile(rb"(GET|HEAD|POST) (/[!-~]{0,200}) HTTP/1\.[01]")


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """A request.

    Attributes:
        method: ``GET``, ``POST``, or ``HEAD``, whose response is sent without its body.
        path, query: parts of the target before and after its ``?``.
        headers: by name in lower case.
    """

    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: bytes


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A response."""

    status: HTTPStatus
    body: bytes
    content_type: str = JSON

    @classmethod
    def json(cls, value: Any, status: HTTPStatus = HTTPStatus.OK) -> HttpResponse:
        """Return a JSON response."""
        return cls(status, json.dumps(value).encode() + b"\n")

    @classmethod
    def error(cls, status: HTTPStatus, label: str, detail: str) -> HttpResponse:
        """Return an error response with a label for programs and a description for people."""
        return cls.json({"error": label, "detail": detail}, status)


class HttpError(Exception):
    """A request that is rejected before it reaches the handler."""

    def __init__(self, response: HttpResponse) -> None:
        super().__init__(response.status)
        self.response = response


class HttpServer:
    """A server that passes each request to ``handle``.

    Args:
        handle: The function that returns the response to a request.
        connections: The maximum number of concurrent connections.
        seconds: The time limit for a connection, in seconds.
        max_body, max_headers: The size limits for a request's body and headers, in bytes.

    Attributes:
        port: The TCP port, once the server has started.
    """

    def __init__(
        self,
        handle: Callable[[HttpRequest], Awaitable[HttpResponse]],
        *,
        connections: int,
        seconds: float,
        max_body: int = 0,
        max_headers: int = 8192,
    ) -> None:
        self._handle = handle
        self._connections = connections
        self._seconds = seconds
        self._max_body = max_body
        self._max_headers = max_headers
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.Task[None]] = set()
        self.port = 0

    async def start(self, host: str, port: int) -> None:
        """Open the listener.

        Raises:
            OSError: the address cannot be bound.
        """
        self._server = await asyncio.start_server(self._connected, host, port, limit=self._max_headers)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Close the listener and all connections."""
        if self._server is not None:
            self._server.close()
        for task in list(self._open):
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)
        if self._server is not None:
            await self._server.wait_closed()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(self._open) >= self._connections:
            writer.transport.abort()
            return
        self._open.add(task)
        try:
            async with asyncio.timeout(self._seconds):
                await self._serve(reader, writer)
        except (TimeoutError, OSError, asyncio.IncompleteReadError):
            # The client was slow or has disconnected, so there is nobody to answer.
            writer.transport.abort()
        except asyncio.CancelledError:
            writer.transport.abort()
        finally:
            self._open.discard(task)
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head_only = False
        try:
            request = await self._read(reader)
            head_only = request.method == "HEAD"
        except HttpError as error:
            response = error.response
        else:
            try:
                response = await self._handle(request)
            except Exception:  # noqa: BLE001 - one request must not end the service; what is wrong is in the log
                _log.exception("the request %s %s failed", request.method, request.path)
                response = HttpResponse.error(
                    HTTPStatus.INTERNAL_SERVER_ERROR, "failed", "see the service's log for details"
                )
        head = (
            f"HTTP/1.1 {response.status.value} {response.status.phrase}\r\n"
            f"Content-Type: {response.content_type}\r\n"
            f"Content-Length: {len(response.body)}\r\n"
            "Cache-Control: no-store\r\n"
            "X-Content-Type-Options: nosniff\r\n"
            "X-Frame-Options: DENY\r\n"
            "Referrer-Policy: no-referrer\r\n"
            "Connection: close\r\n\r\n"
        )
        writer.write(head.encode() + (b"" if head_only else response.body))
        await writer.drain()
        with contextlib.suppress(OSError):
            writer.close()
            await writer.wait_closed()

    async def _read(self, reader: asyncio.StreamReader) -> HttpRequest:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
        except asyncio.LimitOverrunError as error:
            raise HttpError(
                HttpResponse.error(
                    HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE,
                    "too_large",
                    f"the headers exceed the limit of {self._max_headers} bytes",
                )
            ) from error
        first, *lines = head[:-4].split(b"\r\n")
        match = _REQUEST.fullmatch(first)
        if match is None:
            raise HttpError(HttpResponse.error(HTTPStatus.BAD_REQUEST, "malformed", "the request line is invalid"))
        headers: dict[str, str] = {}
        for line in lines:
            name, colon, value = line.decode("latin-1").partition(":")
            if not colon or name.lower() in headers:
                raise HttpError(HttpResponse.error(HTTPStatus.BAD_REQUEST, "malformed", "a header field is invalid"))
            headers[name.lower()] = value.strip()
        body = b""
        if match[1] == b"POST":
            body = await reader.readexactly(self._length(headers))
        path, _, query = match[2].decode().partition("?")
        return HttpRequest(match[1].decode(), path, query, headers, body)

    def _length(self, headers: dict[str, str]) -> int:
        text = headers.get("content-length", "")
        if "transfer-encoding" in headers or not re.fullmatch(r"[0-9]{1,10}", text):
            raise HttpError(HttpResponse.error(HTTPStatus.LENGTH_REQUIRED, "malformed", "Content-Length is required"))
        length = int(text)
        if length > self._max_body:
            raise HttpError(
                HttpResponse.error(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    "too_large",
                    f"the body exceeds the limit of {self._max_body} bytes",
                )
            )
        return length
