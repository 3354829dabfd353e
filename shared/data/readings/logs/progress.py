"""Remember what a log's text has yielded so far, so that the next reading parses only what was appended.

The state holds a hash of the text that it covers. After any other change, such as a rotation, the log is read from its
start. Each pass that parses the text checks that hash, because an exporter may rewrite the log in between. A device
keeps the state in its cache, because its training process ends between rounds.
"""

from __future__ import annotations

import hashlib
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import msgpack

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import cache
from fleetfed.shared.data.formats.errors import data_errors
from fleetfed.shared.data.readings.logs.records import Span
from fleetfed.shared.data.text.lines import read_blocks
from fleetfed.shared.version import VERSION

_MAX_SAVED_BYTES_PER_NEW_CHARACTER: Final = 64
"""Saving the whole state after each line would wear a device's flash. Until it is saved, new text is parsed again."""
_latest_without_cache: dict[Path, bytes] = {}


class LogProgress:
    """One reading of a log, and the state of an earlier one.

    Attributes:
        state: what `save` was given; empty if the log has changed in another way than by growing.
        whole: the log's complete lines.
        new: those that ``state`` does not cover.
        has_tail: whether an incomplete line follows them.

    Raises:
        DataError: the log cannot be read.
    """

    def __init__(self, path: Path, config: DataConfig) -> None:
        self._path = path
        self._entry = cache.log_entry(config.cache, path) if config.cache else None
        packed = cache.read_entry(self._entry) if self._entry else _latest_without_cache.get(path, b"")
        self._saved_bytes = len(packed)
        known, known_hash, header, state = 0, b"", [], {}
        self._rules = f"{VERSION} {config.encoding}".encode()
        with suppress(ValueError, TypeError):
            known, known_hash, header, state = msgpack.unpackb(packed, unicode_errors="surrogatepass")
        text_hash = hashlib.sha256()
        self.state: dict[str, Any] = {}
        self.new = Span()
        self.has_tail = False
        self._lines = end = 0
        with data_errors(path), closing(read_blocks(path, config.encoding)) as blocks:
            for block in blocks:
                if not block.endswith("\n"):
                    self.has_tail = True
                    break
                if end < known <= end + len(block):
                    old, old_hash = block[: known - end], text_hash.copy()
                    old_hash.update(old.encode())
                    if self._rules + old_hash.digest() == known_hash:
                        self.state, self.new = state, Span(known, None, self._lines + old.count("\n"), header)
                text_hash.update(block.encode())
                self._lines += block.count("\n")
                end += len(block)
        self.whole = Span(end=end, digest=text_hash.digest())
        self.new.end = self._end = end
        self.new.digest = self.whole.digest

    def tail(self, header: list[str]) -> Span:
        """Return the incomplete last line."""
        return Span(self._end, None, self._lines, header)

    def save(self, state: dict[str, Any], read: Span) -> None:
        """Keep the state that results from reading this span."""
        if (
            self._entry
            and read.start
            and (self._end - read.start) * _MAX_SAVED_BYTES_PER_NEW_CHARACTER < self._saved_bytes
        ):
            return
        known = [self._end, self._rules + self.whole.digest, read.header, state]
        packed = msgpack.packb(known, unicode_errors="surrogatepass")
        if self._entry:
            cache.write_entry(self._entry, packed)
        else:
            _latest_without_cache.clear()
            _latest_without_cache[self._path] = packed
