"""Match a table's columns by name to those listed in a model card."""

from __future__ import annotations

import csv
import io
import itertools
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from fleetfed.shared.data.names import first_names, name_key
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import ModelCard

_NUMBER_PATTERN: Final = re.compile("[0-9]+")
_MAX_COLUMNS_WITHOUT_ORDER_CHECK: Final = 10
"""The order of this many numbered columns is not checked, because they may be different sensors."""


def in_model_order(names: Sequence[str], card: ModelCard | None, where: str, *, processed: bool) -> list[int]:
    """Return the indices of the columns that the model takes, in its order. Case does not matter.

    Args:
        names: the table's columns, without its labels.
        card: the model's card. If it names no columns, all columns are used in the table's order.
        where: the source, for messages.
        processed: whether a processing function comes next. It may make the model's columns from other ones.

    Raises:
        DataError: a column is missing or duplicated, numbered columns are out of order, or the model's order is
            not known.
    """
    model_columns = card.inputs[0].columns if card and card.inputs else ()
    if not model_columns:
        _check_order(names, where)
        _check_order_is_known(names, card, where)
    table_keys = list(map(name_key, names))
    model_keys = list(map(name_key, model_columns))
    is_derived = processed and sorted(table_keys) != sorted(model_keys)
    if not model_columns or table_keys == model_keys or is_derived:
        return list(range(len(names)))
    unmatched = [name for name in model_columns if table_keys.count(name_key(name)) != 1]
    if unmatched:
        raise DataError(
            DataProblem.UNFIT,
            f"{where}: required columns are missing or duplicated: {first_names(unmatched)}. The columns are "
            f"{first_names(names)}. Rename or add columns",
        )
    return [table_keys.index(key) for key in model_keys]


def _check_order(names: Sequence[str], where: str) -> None:
    """Reject numbered columns in a lexicographic order, such as p0, p1, p10, p11, …, p2."""
    numbers: dict[str, list[int]] = {}
    for name in names:
        stem = name.rstrip("0123456789")
        if stem != name:
            digits = name.removeprefix(stem)
            numbers.setdefault(stem, []).append(int(digits[-9:]))
    for stem, suffixes in numbers.items():
        if len(suffixes) <= _MAX_COLUMNS_WITHOUT_ORDER_CHECK or suffixes == sorted(suffixes, reverse=True):
            continue
        for before, after in itertools.pairwise(suffixes):
            if before > after:
                raise DataError(
                    DataProblem.UNREADABLE,
                    f"{where}: the numbered columns are out of order: {stem + str(before)!r} comes before "
                    f"{stem + str(after)!r}; put them in the order that the model expects",
                )


def _check_order_is_known(names: Sequence[str], card: ModelCard | None, where: str) -> None:
    """Reject named columns for a model that does not name its own."""
    if card is not None and card.has_strict_inputs and _can_name(card, names) and not _are_numbered_in_order(names):
        raise DataError(
            DataProblem.UNFIT,
            f"{where}: model {card.name} does not name its columns. Check that this is the order in which your "
            f"application passes them, and build the model with {_columns_argument(names)} (`columns` in Python)",
        )


def _can_name(card: ModelCard, names: Sequence[str]) -> bool:
    return len(card.inputs) == 1 and not card.inputs[0].columns and card.inputs[0].takes_columns(names)


def _are_numbered_in_order(names: Sequence[str]) -> bool:
    """Return whether names only count positions, as in ``p0, p1, p2`` or the flattened window ``x0, y0, x1, y1``."""
    stems = [_NUMBER_PATTERN.sub("0", name_key(name)) for name in names]
    numbers = [tuple(map(int, _NUMBER_PATTERN.findall(name))) for name in names]
    width = len(set(stems))
    steps = numbers[::width]
    return len(names) == 1 or (
        len(steps) > 1
        and stems == stems[:width] * len(steps)
        and numbers == [step for step in steps for _ in range(width)]
        and all(before < after for before, after in itertools.pairwise(steps))
    )


def _columns_argument(names: Sequence[str]) -> str:
    """Return the option for a shell. `parse_columns` reads its value."""
    text = io.StringIO()
    csv.writer(text, lineterminator="").writerow(names)
    return f"--columns {shlex.quote(text.getvalue())}"


def parse_columns(text: str) -> tuple[str, ...]:
    """Return the names in the value of ``--columns``. A name with a comma is quoted, as in a CSV file."""
    return tuple(name.strip() for row in csv.reader(io.StringIO(text), skipinitialspace=True) for name in row)


def with_columns(card: ModelCard, names: Sequence[str], where: str) -> ModelCard:
    """Add the column names of some data to a card, if it has a single input that they fit and that has no names yet.

    Raises:
        DataError: the model is trained, so the data's order may not be the model's.
    """
    if not _can_name(card, names):
        return card
    if card.has_fixed_inputs:
        _check_order_is_known(names, card, where)
    return replace(card, inputs=(replace(card.inputs[0], columns=tuple(names)),))


def note_unnamed(names: Sequence[str], card: ModelCard | None) -> tuple[str, ...]:
    """Return a note if the order of these columns cannot be checked."""
    if card is None or not _can_name(card, names) or _are_numbered_in_order(names):
        return ()
    return (
        f"the model does not name its columns, so they are used in the table's order: {first_names(names)}. Keep this "
        "order on all devices, or build the model with --columns",
    )
