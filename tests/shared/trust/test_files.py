"""The text of the policy and of the list of authorities."""

from __future__ import annotations

import tomllib
from collections.abc import Callable

import pytest

from fleetfed.cloud_coordinator.authority.keys.trust_files import render_authorities, render_policy
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.files import parse_authorities, parse_policy
from fleetfed.shared.trust.policy import Policy, PrivacyFloor
from fleetfed.shared.trust.verifier import Authority

KEY = "ab" * 32
AUTHORITY = f'[[authority]]\nname = "a"\nkey = "{KEY}"\nroles = ["gateway", "device"]\n'


def test_policy_file_round_trips_and_omitted_settings_use_defaults() -> None:
    policy = Policy(cards=(b"c" * 32,) * 1000, models=(b"m" * 32,), privacy=PrivacyFloor(max_epsilon=2.5))
    assert parse_policy(render_policy(policy)) == policy
    assert parse_policy("") == Policy()


def test_authorities_file_round_trips() -> None:
    authority = Authority(bytes.fromhex(KEY), frozenset({Role.DEVICE, Role.GATEWAY}))
    assert tomllib.loads(render_authorities({"a": authority})) == tomllib.loads(AUTHORITY)
    assert parse_authorities(render_authorities({"a": authority, "b": authority})) == (authority, authority)


@pytest.mark.parametrize(
    ("parse", "text", "problem"),
    [
        (parse_policy, "=", "Invalid statement"),
        (parse_policy, "unknown = 1", "unknown"),
        (parse_policy, "cards = 1", "cards: expected hashes"),
        (parse_policy, "cards = [1]", "cards: expected hashes"),
        (parse_policy, "models = ['ab']", "models: expected hashes"),
        (parse_policy, f"cards = {['z' * 64]}", "cards: non-hexadecimal"),
        (parse_policy, f"cards = {[KEY] * 1001}", "cards: at most 1000"),
        (parse_authorities, "=", "Invalid statement"),
        (parse_authorities, "", "authority"),
        (parse_authorities, AUTHORITY.replace("gateway", "king"), "'KING'"),
    ],
    ids=range(10),
)
def test_an_error_names_the_file_and_the_problem(parse: Callable, text: str, problem: str) -> None:
    with pytest.raises(ConfigError, match=f"^here: .*{problem}"):
        parse(text, where="here")
