"""Tables of text; `test_datafile` and `keys/test_memberlist` show what becomes of their rows."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.data.text.table import TextTable
from fleetfed.shared.errors import ConfigError


def table(raw: bytes) -> TextTable:
    return TextTable("data.csv", [raw.decode()], key="label")


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
def test_usual_separators_give_the_same_table(separator: str) -> None:
    text = separator.join(["größe", "Label"]) + "\n" + separator.join(["1", "2"]) + "\n"
    found = table(text.encode())
    assert found.column("label") == 1
    assert list(found.rows()) == [(2, ["1", "2"])]


def test_comments_blank_lines_and_repeated_headers_are_skipped() -> None:
    found = table(b"# made today\nx,label\n\n1,2\nx,label\n# end\n3,4\n")
    assert [cells for _, cells in found.rows()] == [["1", "2"], ["3", "4"]]


def test_truncated_last_line_is_skipped_with_a_warning() -> None:
    found = table(b"x,label\n1,2\n3")
    assert [cells for _, cells in found.rows()] == [["1", "2"]]
    assert found.notes == ["line 3 is incomplete and was skipped"]


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (b"", "the file is empty"),
        (b"1,2\n3,4\n", "found numbers instead of column names"),
        (b"x,y\n1,2\n", "no column 'label'"),
        (b"x,label\n1\n2,3\n", "line 2: the number of values .1. does not match .* columns .2."),
    ],
)
def test_ambiguous_table_is_rejected_with_the_error_location(raw: bytes, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        list(table(raw).rows())


CELLS = st.sampled_from(["1", "2.5", "3", "4", "", " ", " 5", "#6", '"7"', "X", "LABEL", "\ufeffX", "a"])


@pytest.mark.long
@given(st.lists(st.lists(CELLS, min_size=1, max_size=3).map(",".join), min_size=1, max_size=2))
@settings(derandomize=True, max_examples=200)
def test_block_of_plain_lines_gives_the_same_rows_as_single_lines(lines):
    def read(last_line):
        found, errors = table(b"x,label\n"), []
        found.resume(["\n".join([*lines, last_line])], 1, ())
        return list(found.rows(errors.append)), list(map(str, errors))

    # A blank last line without a line break makes the table check each line.
    assert read("") == read(" ")
