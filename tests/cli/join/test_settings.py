"""The TOML writer for machines without `tomli_w`."""

import tomllib

from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cli.join.settings import Table, to_toml

VALUES = st.recursive(
    st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(st.text(), VALUES, max_size=4))
def test_any_table_is_read_back_unchanged(table: Table) -> None:
    assert tomllib.loads(to_toml(table)) == table
