"""The size and the bounds of the words that answer each `DataQuery`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from fleetfed.shared.aggregate.statistics import check_statistics, statistics_words


class AnswerFormat(NamedTuple):
    """The format of the answers to one kind of query.

    Attributes:
        words: Returns the number of words that answer a query.
        check: Takes a query, summed words and the keyword ``count`` of devices. It raises `RemoteProtocolError` if the
            words are impossible for that many devices.
    """

    words: Callable[[Any], int]
    check: Callable[..., None]


ANSWER_FORMATS: Final[Mapping[str, AnswerFormat]] = {"statistics": AnswerFormat(statistics_words, check_statistics)}
"""The formats by the ``kind`` of their query."""
