"""Sanitize untrusted text for terminals and logs, so that it cannot move the cursor, forge lines or reorder text.

Ids are checked where they arrive, but labels, versions, reasons and details are free text from their sender. Every
command and service prints them through this module.
"""

from __future__ import annotations

import functools
import json
import os
import re
import signal
import sys
from collections.abc import Callable
from typing import Any, Final, ParamSpec, TextIO

P = ParamSpec("P")

EXIT_INTERRUPTED: Final = 128 + signal.SIGINT
"""The exit code that shells report after Ctrl-C."""
EXIT_BROKEN_PIPE: Final = 128 + signal.SIGPIPE
"""The exit code that shells report for a command whose output was closed by its reader."""

# C0 and C1 controls, line separators, half surrogates, and every character with the property Bidi_Control. All other
# Unicode stays, joiners included: emoji and several scripts need them.
_UNSAFE_CHARACTER_PATTERN: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)


def printable(text: object) -> str:
    r"""Return text for one line of a terminal, with control characters escaped as in Python.

    >>> printable("zone 4\x1b[2J")
    'zone 4\\x1b[2J'
    """
    return _UNSAFE_CHARACTER_PATTERN.sub(lambda match: match[0].encode("unicode_escape").decode(), str(text))


def printable_block(text: object) -> str:
    """Return `printable` text that keeps its lines. Later lines are indented, so none can forge a line."""
    return "\n  ".join(printable(line) for line in str(text).split("\n"))


def print_lines(*lines: object, file: TextIO | None = None) -> None:
    """Print each argument as one `printable` line."""
    for line in lines:
        print(printable(line), file=file, flush=True)


def print_error(program: str, error: object) -> None:
    """Print an error to stderr, after the command's name."""
    print(f"{program}: {printable_block(error)}", file=sys.stderr, flush=True)


def to_json(value: Any, **options: Any) -> str:
    """Return JSON in printable ASCII; takes the options of `json.dumps`, and also escapes DEL."""
    return json.dumps(value, **options).replace("\x7f", "\\u007f")


def exit_quietly(main: Callable[P, int]) -> Callable[P, int]:
    """Decorate a command's main function: end quietly on Ctrl-C, or if its output is closed (``| head``).

    The function must let `BrokenPipeError` pass. The exit code is then `EXIT_INTERRUPTED` or `EXIT_BROKEN_PIPE`.
    """

    @functools.wraps(main)
    def run(*args: P.args, **kwargs: P.kwargs) -> int:
        try:
            try:
                return main(*args, **kwargs)
            finally:
                # Flush stdout here, so that a broken pipe is caught below. This also runs after the `SystemExit` of
                # `--help`.
                print(end="", flush=True)
        except KeyboardInterrupt:
            return EXIT_INTERRUPTED
        except BrokenPipeError:
            # The interpreter flushes both streams again at exit, which would print another error.
            devnull = os.open(os.devnull, os.O_WRONLY)
            for descriptor in (1, 2):
                os.dup2(devnull, descriptor)
            return EXIT_BROKEN_PIPE

    return run
