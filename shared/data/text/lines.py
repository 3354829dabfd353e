"""Stream the text of a file, which may be compressed.

A byte order mark decides the encoding, and otherwise the ``encoding`` setting does. A byte that does not fit becomes
`UNDECODABLE`, so that it matters only in a name or a cell that is used.
"""

from __future__ import annotations

import io
import re
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import webencodings

from fleetfed.shared.data.config import find_encoding
from fleetfed.shared.data.text.gzip_log import GZIP_MAGIC, GzipLog
from fleetfed.shared.system import progress

MAX_LINE_CHARS: Final = 16 << 20
"""Keeps a file without line breaks from filling the memory."""
UNDECODABLE: Final = "\ufffd"
_BLOCK_BYTES: Final = 1 << 18
_BLANK_LINE_PATTERN: Final = re.compile(r"\n[^\S\n]*+(?=\n)")


def read_blocks(path: Path, encoding: str) -> Generator[str]:
    """Yield the text in blocks of whole lines. Only the last may lack its line break, which is always a line feed.

    A null byte replaces text that is lost or too long.
    """
    rest = ""
    with closing(_decode(path, encoding)) as chunks:
        for text in chunks:
            if len(rest) + len(text.partition("\n")[0]) > MAX_LINE_CHARS:
                rest = "\0"
            if end := text.rfind("\n") + 1:
                yield rest + text[:end]
                rest = ""
            rest += text[end:]
    if rest:
        yield rest


def read_start(path: Path, encoding: str, characters: int) -> str:
    """Return at most this many characters from the start of a file. It may be binary, and have no line break."""
    text = ""
    with closing(_decode(path, encoding)) as chunks:
        for chunk in chunks:
            text += chunk
            if len(text) >= characters:
                break
    return text[:characters]


def _decode(path: Path, encoding: str) -> Generator[str]:
    """Yield a file's text in chunks, with a line feed for each line break."""
    with path.open("rb") as file:
        content = io.BufferedReader(GzipLog(file)) if file.peek().startswith(GZIP_MAGIC) else file
        chunks, _ = webencodings.iter_decode(iter(lambda: content.read(_BLOCK_BYTES), b""), find_encoding(encoding))
        line_breaks = io.IncrementalNewlineDecoder(None, translate=True)
        for chunk in chunks:
            progress.advance()
            yield line_breaks.decode(chunk)
        yield line_breaks.decode("", final=True)


def number_lines(blocks: Iterable[str], first: int = 1) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line that is not blank."""
    lines = (line for block in blocks for line in io.StringIO(block, newline="\n"))
    return ((number, line) for number, line in enumerate(lines, first) if not line.isspace())


def count_lines(blocks: Iterable[str]) -> int:
    """Return the number of lines that `number_lines` would yield, in a fraction of the time."""
    count = 0
    for block in blocks:
        text = f"\n{block}\n"
        count += text.count("\n") - 1 - len(_BLANK_LINE_PATTERN.findall(text))
    return count


def explain_undecodable(text: str) -> str:
    """Return the message for a name or a cell that has `UNDECODABLE`."""
    return (
        f'{text[:40]!r} cannot be decoded. Save the file as UTF-8, or set `encoding`, for example to "windows-1252" '
        "(--encoding on the command line)"
    )
