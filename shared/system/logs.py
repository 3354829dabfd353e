"""Set up logging.

A log line is text, or a JSON object for programs::

    {"ts": "2026-01-31T12:00:00.123Z", "level": "info", "role": "gateway", "id": "g-north", "site": "north",
     "logger": "fleetfed.gateway.runtime", "message": "round 7 is over", "round": 7}

``round`` is the number in a message that begins with ``round %d``, or, as ``device`` and ``gateway``, what the call
gives as ``extra``. A failure has its traceback as ``exception``. Keys, tokens and training data are never logged.
"""

from __future__ import annotations

import contextvars
import logging
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache, partial
from typing import Any, Final

from fleetfed.shared.system.console import printable, printable_block, to_json

_IN_FULL: Final = 10
"""Rejections of one kind that are logged in full within a minute."""
_MINUTE: Final = 60.0
_KINDS: Final = 1000
"""Kinds of rejections that are counted separately; all further ones are logged as one."""


class LogLevel(StrEnum):
    """The minimum severity that is logged."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    """The format of a log line."""

    TEXT = "text"
    JSON = "json"


LEVELS: Final = tuple(str(each) for each in LogLevel)
FORMATS: Final = tuple(str(each) for each in LogFormat)
MEMBER: Final = contextvars.ContextVar("member", default=("", ""))
"""Id and site of the member that this thread works for, in a process that runs several; its log lines name it."""
TASK: Final = contextvars.ContextVar("task", default="")
"""The named task that this thread or coroutine works for; its log lines name it."""


def in_task(name: str) -> contextvars.Context:
    """Return a copy of this context that works for a `TASK`."""
    context = contextvars.copy_context()
    context.run(TASK.set, name)
    return context


def make_thread(target: Callable[..., object], *arguments: object, name: str) -> threading.Thread:
    """Return a daemon thread, not yet started, that works for the same `MEMBER` as this one."""
    return threading.Thread(target=contextvars.copy_context().run, args=(target, *arguments), name=name, daemon=True)


class JsonFormatter(logging.Formatter):
    """Formatter that writes each log record as one JSON object.

    Args:
        role: the role of the process.

    Attributes:
        id, site: the member's id and site, once they are known.
    """

    def __init__(self, role: str) -> None:
        super().__init__()
        self._role = role
        self.id = ""
        self.site = ""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line; control characters of a message cannot break it."""
        seconds, milliseconds = divmod(int(record.created * 1000), 1000)
        member, site = MEMBER.get()
        line: dict[str, Any] = {
            "ts": f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{milliseconds:03d}Z",
            "level": record.levelname.lower(),
            "role": self._role,
            "id": member or self.id,
            "site": site or self.site,
            "task": TASK.get(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        args = record.args
        if str(record.msg).startswith("round %d") and isinstance(args, tuple) and args and isinstance(args[0], int):
            line["round"] = args[0]
        line |= {name: record.__dict__[name] for name in _EXTRAS if name in record.__dict__}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return to_json({name: value for name, value in line.items() if value != ""}, default=str)


class TextFormatter(logging.Formatter):
    """One line per event, with a traceback indented below it: what a member wrote cannot pass for another line."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Return the line."""
        member, _ = MEMBER.get()
        if task := TASK.get():
            record.message = f"[{task}] {record.message}"
        named = not member or record.message.startswith(member)
        record.message = printable(record.message if named else f"{member}: {record.message}")
        return super().formatMessage(record)

    def formatException(self, ei: Any) -> str:  # noqa: N802
        """Return the traceback."""
        return "  " + printable_block(super().formatException(ei))


@dataclass(slots=True)
class _Window:
    since: float
    level: int
    logged: int = 0
    left_out: int = 0


class RejectionLimit(logging.Filter):
    """A filter for a handler: limits records that carry a ``reason``, per logger, reason and sender.

    Errors always pass, because a person has to act on them.
    """

    def __init__(self) -> None:
        super().__init__()
        self._windows: dict[tuple[str, str, str], _Window] = {}
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log ``record``; log first how many of the last minute were left out."""
        for (logger, why, sender), window in self._take_ended(record.created):
            of = f" from {sender}" if sender else ""
            logging.getLogger(logger).log(
                window.level, "%d more messages%s were rejected within a minute: %s", window.left_out, of, why
            )
        reason = getattr(record, "reason", None)
        if reason is None or record.levelno >= logging.ERROR:
            return True
        about = str(getattr(record, "device", "") or getattr(record, "gateway", ""))
        with self._lock:
            key = record.name, str(reason), about
            if key not in self._windows and len(self._windows) >= _KINDS:
                key = record.name, "several reasons", ""
            window = self._windows.setdefault(key, _Window(record.created, record.levelno))
            if window.logged < _IN_FULL:
                window.logged += 1
                return True
            window.left_out += 1
            return False

    def _take_ended(self, now: float) -> list[tuple[tuple[str, str, str], _Window]]:
        """Forget the minutes that are over; return those in which something was left out."""
        with self._lock:
            # In the order in which they began.
            ended = []
            for key, window in self._windows.items():
                if 0 <= now - window.since < _MINUTE:
                    break
                ended.append((key, window))
            for key, _ in ended:
                del self._windows[key]
        return [(key, window) for key, window in ended if window.left_out]


_EXTRAS: Final = ("round", "device", "gateway", "reason")


def configure_logging(role: str, level: str = "info", *, log_format: str = LogFormat.TEXT) -> None:
    """Log to stderr as ``time level role logger: message``, or as JSON. Call this once at startup."""
    formatter = (
        JsonFormatter(role)
        if log_format == LogFormat.JSON
        else TextFormatter(f"%(asctime)s %(levelname)s {role} %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S%z")
    )
    _install(formatter, level.upper())


def _install(formatter: logging.Formatter, level: int | str) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter)
    handler.addFilter(RejectionLimit())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level)


def current_configuration() -> Callable[[], None]:
    """Return a function that can be pickled, and that makes a child process log like this thread."""
    root = logging.getLogger()
    own = (each.formatter for each in root.handlers if isinstance(each.formatter, JsonFormatter | TextFormatter))
    return partial(_configure_like, next(own, TextFormatter()), root.level, MEMBER.get(), TASK.get())


def _configure_like(formatter: logging.Formatter, level: int, member: tuple[str, str], task: str) -> None:
    _install(formatter, level)
    MEMBER.set(member)
    TASK.set(task)


@lru_cache(maxsize=256)
def warn_once(logger: logging.Logger, message: str) -> None:
    """Log a warning, unless this process has logged it before. Use it for a fallback that is taken again and again."""
    logger.warning("%s", message)


def set_log_identity(id: str, site: str) -> None:
    """Add the member's id and site to all later JSON log lines."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler.formatter, JsonFormatter):
            handler.formatter.id = id
            handler.formatter.site = site
