"""The TOML writer for machines without `tomli_w`."""

import tomllib

from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cli.join.settings import Table, merged, to_toml

VALUES = st.recursive(
    st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(st.text(), VALUES, max_size=4))
def test_any_table_is_read_back_unchanged(table: Table) -> None:
    assert tomllib.loads(to_toml(table)) == table


def test_switching_to_plain_rounds_drops_the_invitations_cohort() -> None:
    invited, plain = {"aggregation": {"minimum_cohort": 3}}, {"aggregation": {"mode": "plain"}}
    assert merged(invited, plain) == plain
    assert merged(invited, {"aggregation": {"mode": "secure"}})["aggregation"]["minimum_cohort"] == 3
