"""What members wrote reaches no terminal and no log as anything but text."""

from __future__ import annotations

import io
import json
import logging
import os
import subprocess
import sys
import unicodedata

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fleetfed.cli import app, exits, output
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.system import health
from fleetfed.shared.system.console import (
    EXIT_BROKEN_PIPE,
    EXIT_INTERRUPTED,
    exit_quietly,
    print_error,
    print_lines,
    printable,
    printable_block,
    to_json,
)
from fleetfed.shared.system.logs import JsonFormatter, TextFormatter

EVIL = 'EVIL\x1b[31mred\x1b]0;title\x07\r\n2026-12-17 CRITICAL coordinator forged: line "} 1\n\x9b2J\u202egnp.exe\x7f'
TEXT = st.text(st.one_of(st.characters(), st.sampled_from(EVIL + "\x85\u2028\u2029\u2066\u061c\ud800"))) | st.just(EVIL)
BIDI = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}


def unsafe(text: str) -> set[str]:
    """Characters that a terminal acts upon, but for the end of a line."""
    return {
        each
        for each in text
        if each != "\n"
        and (unicodedata.category(each) in ("Cc", "Cs", "Zl", "Zp") or unicodedata.bidirectional(each) in BIDI)
    }


@given(TEXT)
def test_printable_returns_one_line_without_control_characters(text: str) -> None:
    shown = printable(text)
    assert not unsafe(shown)
    assert "\n" not in shown


@pytest.mark.parametrize("text", ["Gerät im Flur", "設備 7", "👩\u200d🔧 ward", "می\u200cخواهم", "שלום", "a\\b"])
def test_printable_leaves_safe_text_unchanged(text: str) -> None:
    assert printable(text) == text


@pytest.mark.long
@given(text=TEXT)
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_all_output_functions_escape_control_characters(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    print_lines(text)
    print_error("fleetfed", text)
    output.table(("id", "state"), [(text, {text: text})], title=text)
    output.table(("id",), [], title=text, empty="none")
    output.pairs({text: text, "labels": {text: [text]}}, title=text)
    output.print_json({text: text})
    health.report(lambda: {"updated": 0, "not_ready_reason": text}, now=0)
    captured = capsys.readouterr()
    assert not unsafe(captured.out + captured.err)


@given(TEXT)
def test_log_formatters_keep_untrusted_text_on_one_line(text: str) -> None:
    for formatter in (TextFormatter("%(levelname)s %(name)s: %(message)s"), JsonFormatter("gateway")):
        record = logging.LogRecord("x", logging.INFO, "", 0, "rejected: %s", (text,), None)
        line = formatter.format(record)
        assert not unsafe(line)
        assert "\n" not in line


def test_a_traceback_cannot_forge_a_log_line() -> None:
    try:
        raise ValueError("x\n2026-12-17 CRITICAL forged\x1b[2J")
    except ValueError:
        record = logging.LogRecord("x", logging.ERROR, "", 0, "failed", (), sys.exc_info())
    _, *further = TextFormatter("%(levelname)s %(message)s").format(record).split("\n")
    assert further[0] == "  Traceback (most recent call last):"
    assert all(line.startswith("  ") and not unsafe(line) for line in further)


def test_printable_block_indents_continuation_lines_and_escapes_controls() -> None:
    assert printable_block("it ended:\nerror: \x1b") == "it ended:\n  error: \\x1b"


def test_json_output_escapes_control_characters_and_round_trips() -> None:
    assert json.loads(to_json({EVIL: EVIL})) == {EVIL: EVIL}
    assert not unsafe(to_json({EVIL: EVIL}))


def test_coordinator_rejection_is_printed_without_control_characters(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(**_: object) -> None:
        raise RejectedError("invalid", EVIL)

    monkeypatch.setattr(app.cli, "main", reject)
    assert app.run(["model", "list"]) == exits.REJECTED
    assert not unsafe(capsys.readouterr().err)


@pytest.mark.parametrize("module", ["fleetfed.cli", "fleetfed.gateway", "fleetfed.device"])
@pytest.mark.long
def test_command_exits_silently_on_broken_pipe(module: str) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with io.FileIO(writer, "w") as closed:
        done = subprocess.run([sys.executable, "-m", module, "--help"], stdout=closed, stderr=subprocess.PIPE)
    # argparse takes a closed output for success where Python does not buffer it (PYTHONUNBUFFERED).
    assert done.returncode in (EXIT_BROKEN_PIPE, 0)
    assert done.stderr == b""


def test_keyboard_interrupt_exits_without_a_traceback() -> None:
    def interrupted() -> int:
        raise KeyboardInterrupt

    assert exit_quietly(interrupted)() == EXIT_INTERRUPTED
