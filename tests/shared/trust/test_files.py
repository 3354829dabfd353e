"""The text of the policy and of the list of authorities."""

from __future__ import annotations

import tomllib
from collections.abc import Callable

import pytest

from fleetfed.cloud_coordinator.authority.keys.trust_files import render_authorities, render_policy
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.files import build_authorities, build_policy, parse_policy, parse_signed
from fleetfed.shared.trust.policy import Policy, PrivacyFloor
from fleetfed.shared.trust.verifier import Authority

KEY = "ab" * 32
AUTHORITY = f'[[authority]]\nname = "a"\nkey = "{KEY}"\nroles = ["gateway", "device"]\n'


def parse_authorities(text: str, where: str = "here") -> tuple[Authority, ...]:
    return parse_signed(build_authorities, text, where=where)[0]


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
        (parse_authorities, f"[[authority]]\nname = 'a'\nkey = '{'x' * 64}'\nroles = ['device']", "hexadecimal"),
    ],
    ids=range(10),
)
def test_an_error_names_the_file_and_the_problem(parse: Callable, text: str, problem: str) -> None:
    with pytest.raises(ConfigError, match=f"^here: .*{problem}"):
        parse(text, where="here")


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("", ""),
        ("limit = 1", "policy.limit"),
        ("limit = 1\n[limits]\nsize = 2", "policy.limits"),
        ("[privacy]\nlimit = 1", "policy.privacy.limit"),
        ("modes = ['secure', 'sealed']", "policy.modes.1"),
    ],
)
def test_a_newer_policy_yields_its_known_settings_and_names_an_unknown_one(text: str, unknown: str) -> None:
    policy, found = parse_signed(build_policy, f"minimum_cohort = 9\n{text}", where="policy.toml")
    assert (policy.minimum_cohort, policy.privacy is not None, found) == (9, "privacy" in text, unknown)


def test_a_newer_authority_grants_no_unknown_role_and_names_an_unknown_limit() -> None:
    text = AUTHORITY.replace("gateway", "king") + "\nsites = ['north']"
    (authority,), unknown = parse_signed(build_authorities, text, where="authorities.toml")
    assert Role.GATEWAY not in authority.roles
    assert unknown == "authorities.authority.0.sites"
