"""Set up logging.

A log line is text, or a JSON object for programs::

    {"ts": "2026-01-31T12:00:00.123Z", "level": "info", "role": "gateway", "id": "g-north", "site": "north",
     "logger": "fleetfed.gateway.runtime", "message": "round 7 is over", "round": 7}

``round`` is the number in a message that begins with ``round %d``. A call can also pass ``round``, ``device`` and
``gateway`` in ``extra``. A failure has its traceback as ``exception``. Keys, tokens and training data are never logged.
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

_MAX_LOGGED_REJECTIONS_PER_WINDOW: Final = 10
"""Further rejections of the same kind are only counted."""
_REJECTION_LOG_WINDOW_SECONDS: Final = 60.0
_MAX_REJECTION_KINDS: Final = 1000
"""A kind is a combination of logger, reason and sender. Kinds beyond this limit are counted together."""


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


LOG_LEVELS: Final = tuple(str(level) for level in LogLevel)
LOG_FORMATS: Final = tuple(str(log_format) for log_format in LogFormat)
CURRENT_MEMBER: Final = contextvars.ContextVar("member", default=("", ""))
"""Id and site of the member that this thread works for, if a process runs several. Log lines include them."""
CURRENT_TASK: Final = contextvars.ContextVar("task", default="")
"""The named task that this thread or coroutine works for. Log lines include it."""


def in_task(name: str) -> contextvars.Context:
    """Return a copy of the current context with `CURRENT_TASK` set to ``name``."""
    context = contextvars.copy_context()
    context.run(CURRENT_TASK.set, name)
    return context


def make_thread(target: Callable[..., object], *arguments: object, name: str) -> threading.Thread:
    """Return a daemon thread, not yet started, that works for the same `CURRENT_MEMBER` as this one."""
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
        member, site = CURRENT_MEMBER.get()
        line: dict[str, Any] = {
            "ts": f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{milliseconds:03d}Z",
            "level": record.levelname.lower(),
            "role": self._role,
            "id": member or self.id,
            "site": site or self.site,
            "task": CURRENT_TASK.get(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        args = record.args
        if str(record.msg).startswith("round %d") and isinstance(args, tuple) and args and isinstance(args[0], int):
            line["round"] = args[0]
        line |= {name: record.__dict__[name] for name in _EXTRA_FIELDS if name in record.__dict__}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return to_json({name: value for name, value in line.items() if value != ""}, default=str)


class TextFormatter(logging.Formatter):
    """One line per event, with any traceback indented below it, so that a member's text cannot forge a line."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Return the line."""
        member, _ = CURRENT_MEMBER.get()
        if task := CURRENT_TASK.get():
            record.message = f"[{task}] {record.message}"
        has_member_name = not member or record.message.startswith(member)
        record.message = printable(record.message if has_member_name else f"{member}: {record.message}")
        return super().formatMessage(record)

    def formatException(self, ei: Any) -> str:  # noqa: N802
        """Return the traceback."""
        return "  " + printable_block(super().formatException(ei))


@dataclass(slots=True)
class _Window:
    since: float
    level: int
    logged: int = 0
    suppressed: int = 0


class RejectionLimit(logging.Filter):
    """A filter for a handler: limits records that carry a ``reason``, per logger, reason and sender.

    Errors always pass, because a person has to act on them.
    """

    def __init__(self) -> None:
        super().__init__()
        self._windows: dict[tuple[str, str, str], _Window] = {}
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log ``record``. First log how many records the last minute suppressed."""
        for (logger, window_reason, sender), window in self._take_ended(record.created):
            from_sender = f" from {sender}" if sender else ""
            logging.getLogger(logger).log(
                window.level,
                "%d more messages%s were rejected within a minute: %s",
                window.suppressed,
                from_sender,
                window_reason,
            )
        reason = getattr(record, "reason", None)
        if reason is None or record.levelno >= logging.ERROR:
            return True
        member = str(getattr(record, "device", "") or getattr(record, "gateway", ""))
        with self._lock:
            key = record.name, str(reason), member
            if key not in self._windows and len(self._windows) >= _MAX_REJECTION_KINDS:
                key = record.name, "several reasons", ""
            window = self._windows.setdefault(key, _Window(record.created, record.levelno))
            if window.logged < _MAX_LOGGED_REJECTIONS_PER_WINDOW:
                window.logged += 1
                return True
            window.suppressed += 1
            return False

    def _take_ended(self, now: float) -> list[tuple[tuple[str, str, str], _Window]]:
        """Remove the windows that have ended, and return those that suppressed a record."""
        with self._lock:
            # Windows are ordered by start time, so stop at the first one that is still open.
            ended = []
            for key, window in self._windows.items():
                if 0 <= now - window.since < _REJECTION_LOG_WINDOW_SECONDS:
                    break
                ended.append((key, window))
            for key, _ in ended:
                del self._windows[key]
        return [(key, window) for key, window in ended if window.suppressed]


_EXTRA_FIELDS: Final = ("round", "device", "gateway", "reason")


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
    formatters = (
        handler.formatter for handler in root.handlers if isinstance(handler.formatter, JsonFormatter | TextFormatter)
    )
    return partial(
        _configure_like, next(formatters, TextFormatter()), root.level, CURRENT_MEMBER.get(), CURRENT_TASK.get()
    )


def _configure_like(formatter: logging.Formatter, level: int, member: tuple[str, str], task: str) -> None:
    _install(formatter, level)
    CURRENT_MEMBER.set(member)
    CURRENT_TASK.set(task)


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
