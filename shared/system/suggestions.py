"""Suggestions for a mistyped command."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable
from typing import Final, NoReturn

_INVALID_CHOICE: Final = re.compile(r"invalid choice: '(?P<typed>.*)' \(choose from (?P<choices>.*)\)$")
"""argparse's error. Only some versions of Python quote the choices."""


def closest(typed: str, names: Iterable[str]) -> str | None:
    """Return the name that is most similar to ``typed``, or None if none is similar."""
    import difflib  # needed only for an error

    matches = difflib.get_close_matches(typed, list(names), n=1)
    return matches[0] if matches else None


class SuggestingParser(argparse.ArgumentParser):
    """Parser that suggests the closest command or choice, which argparse can do only since Python 3.14."""

    def error(self, message: str) -> NoReturn:
        """Print the usage and the message with a suggestion, if there is one, and exit with code 2."""
        if found := _INVALID_CHOICE.search(message):
            choices = [choice.strip("'") for choice in found["choices"].split(", ")]
            if suggestion := closest(found["typed"], choices):
                message += f". Did you mean {suggestion!r}?"
        super().error(message)
