"""The commands and settings that the documents tell people to type."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
_BLOCK: Final = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_FILE: Final = re.compile(r"# (\S+\.toml)\b")


@dataclass(frozen=True, slots=True)
class Settings:
    """A settings file whose name is the block's first line."""

    path: str
    text: str


@dataclass(frozen=True, slots=True)
class Command:
    """One line of a shell, and its words without the comment."""

    words: tuple[str, ...]
    line: str

    def __str__(self) -> str:
        return self.line


def steps(document: Path, *, first: str = "", last: str = "") -> Iterator[Settings | Command]:
    """Yield what a reader types, in order.

    Args:
        document: a Markdown file.
        first, last: the headings to begin at and to stop before; by default all of the document.
    """
    text = document.read_text()
    if first:
        text = text[text.index(f"\n{first}\n") :]
    if last:
        text = text[: text.index(f"\n{last}\n")]
    for language, block in _BLOCK.findall(text):
        if language == "toml" and (named := _FILE.match(block)):
            yield Settings(named[1], block)
        elif not language:
            for line in block.replace("\\\n", " ").splitlines():
                lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
                lexer.whitespace_split = True
                try:
                    words = tuple(lexer)
                except ValueError:
                    # Not a command: a diagram or a sample of output.
                    continue
                if words:
                    yield Command(words, line)
