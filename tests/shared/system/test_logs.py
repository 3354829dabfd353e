"""Log lines for programs."""

import json
import logging
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from fleetfed.shared.system.logs import LogFormat, RejectionLimit, configure_logging, set_log_identity


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    written: list[str] = []

    class Stream:
        def write(self, text: str) -> int:
            written.append(text)
            return len(text)

        def flush(self) -> None:
            pass

    monkeypatch.setattr(sys, "stderr", Stream())
    configure_logging("gateway", log_format=LogFormat.JSON)
    return written


def read(lines: list[str]) -> list[dict[str, Any]]:
    return [json.loads(line) for line in "".join(lines).splitlines()]


def test_json_log_line_includes_identity_timestamp_and_round(lines: list[str]) -> None:
    log = logging.getLogger("fleetfed.gateway.runtime")
    log.info("starting")
    set_log_identity("g-north", "north")
    log.info("round %d is over", 7)
    log.warning("rejected: %s", "late", extra={"device": "d-0001", "reason": "late", "round": 7})
    first, second, third = read(lines)
    assert first.keys() == {"ts", "level", "role", "logger", "message"}
    assert second | {"ts": ""} == {
        "ts": "",
        "level": "info",
        "role": "gateway",
        "id": "g-north",
        "site": "north",
        "logger": "fleetfed.gateway.runtime",
        "message": "round 7 is over",
        "round": 7,
    }
    assert second["ts"].endswith("Z")
    assert (third["device"], third["reason"], third["round"], third["level"]) == ("d-0001", "late", 7, "warning")


def test_untrusted_text_cannot_inject_a_json_log_line(lines: list[str]) -> None:
    logging.getLogger("fleetfed").warning("topic %s", 'x\n{"level": "error"}\r\x1b[31m')
    (line,) = read(lines)
    assert line["message"] == 'topic x\n{"level": "error"}\r\x1b[31m'


def test_json_log_line_includes_the_exception_traceback(lines: list[str]) -> None:
    try:
        raise ValueError("no")
    except ValueError:
        logging.getLogger("fleetfed").exception("failed")
    (line,) = read(lines)
    assert "ValueError: no" in line["exception"]
    assert line["level"] == "error"


# --- Rejected messages ------------------------------------------------------------------------------------------------

LOG = logging.getLogger("fleetfed.test_logs")


class Lines(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []
        self.addFilter(RejectionLimit())

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


@pytest.fixture
def limited() -> Iterator[Lines]:
    handler = Lines()
    LOG.addHandler(handler)
    LOG.setLevel(logging.INFO)
    yield handler
    LOG.removeHandler(handler)


def say(text: str, *, at: float, level: int = logging.INFO, **extra: str) -> None:
    record = LOG.makeRecord(LOG.name, level, __file__, 0, text, (), None, extra=extra)
    record.created = at
    LOG.handle(record)


def test_the_first_rejections_are_logged_and_the_rest_counted_once_a_minute(limited: Lines) -> None:
    for number in range(1000):
        say(f"rejected {number}", at=100, reason="late", device="d-1")
    assert limited.texts == [f"rejected {number}" for number in range(10)]
    say("round 7 is over", at=161)
    assert limited.texts[10:] == ["990 more messages from d-1 were rejected within a minute: late", "round 7 is over"]


def test_rejection_log_limit_applies_per_member_and_reason(limited: Lines) -> None:
    for _ in range(1000):
        say("rejected", at=100, reason="late", device="d-1")
    say("rejected d-2", at=100, reason="late", device="d-2")
    say("revoked", at=100, reason="revoked", device="d-1")
    assert limited.texts[10:] == ["rejected d-2", "revoked"]


def test_errors_and_non_rejection_messages_are_never_rate_limited(limited: Lines) -> None:
    for _ in range(50):
        say("alarm", at=100, level=logging.ERROR, reason="conflict")
        say("connected", at=100)
    assert len(limited.texts) == 100


@pytest.mark.long
def test_rejection_log_volume_is_bounded_for_many_senders(limited: Lines) -> None:
    for number in range(5000):
        say("rejected", at=100, reason="late", device=f"d-{number}")
    assert len(limited.texts) == 1010
