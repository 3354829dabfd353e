"""Recognize a list of classes whose lines are numbered, as in ``0 cat`` or ``0: cat``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

NUMBERED_LINE_PATTERN: Final = re.compile(r"([0-9]{1,6})(?:\s*[:,]|\s)(.+)")
_MAX_CLASS_ID_TO_LINE_COUNT_RATIO: Final = 1.2
"""A numbered file may skip some classes. Sparser numbers are more likely to be part of the names."""


def names_by_number(lines: Sequence[str]) -> dict[int, str]:
    """Return the name of each number if the lines are numbered from 0 or 1; otherwise nothing."""
    numbered = {int(match[1]): match[2].strip() for match in map(NUMBERED_LINE_PATTERN.fullmatch, lines) if match}
    is_consecutive = sorted(numbered) == list(range(len(lines))) or list(numbered) == list(range(1, len(lines) + 1))
    # COCO's lists omit the numbers of ten unused classes.
    has_gaps = (
        len(numbered) == len(lines) and 0 in numbered and max(numbered) < _MAX_CLASS_ID_TO_LINE_COUNT_RATIO * len(lines)
    )
    # If the names mostly repeat, as in "1 euro" and "2 euro", the numbers are part of the names.
    return numbered if (is_consecutive or has_gaps) and len(set(numbered.values())) > len(lines) / 2 else {}
