"""A new fleet's policy, and the changes that owners ask for."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.small_models import write_model

from fleetfed.cloud_coordinator.authority.keys.policy import first_policy, with_model, with_settings
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.policy import OtherCards, Policy
from fleetfed.shared.wire.messages import Mode


def test_a_new_fleet_allows_plain_rounds_only_on_request() -> None:
    assert first_policy().modes == (Mode.SECURE,)
    assert set(first_policy(allow_plain=True).modes) == set(Mode)


def test_pinned_model_excludes_other_architectures_until_allowed(tmp_path: Path) -> None:
    first, retrained, wider = (
        write_model(tmp_path / name, seed, width=width)
        for name, seed, width in (("a", 1, 12), ("b", 2, 12), ("c", 1, 13))
    )
    policy = first_policy(model=first)
    (card,) = first_policy(model=wider).cards
    assert not policy.allows_card(card)
    assert with_model(policy, wider).allows_card(card)
    assert with_model(policy, retrained).models == tuple(
        hashlib.sha256(each.read_bytes()).digest() for each in (first, retrained)
    )
    assert with_model(policy, first) == policy


def test_mismatched_invalid_or_missing_model_card_is_rejected(tmp_path: Path) -> None:
    model, other = write_model(tmp_path), write_model(tmp_path, name="other", width=13)
    other.with_suffix(".card").replace(model.with_suffix(".card"))
    with pytest.raises(ConfigError, match="its card expects"):
        first_policy(model=model)
    model.with_suffix(".card").write_bytes(b"garbage")
    with pytest.raises(ConfigError, match=r"the model card for .* is invalid"):
        first_policy(model=model)
    with pytest.raises(ConfigError, match=r"other\.card: No such file"):
        first_policy(model=other)


@pytest.mark.parametrize(
    ("assignment", "changes"),
    [
        ("minimum_cohort = 20", {"minimum_cohort": 20}),
        ("same_work=false", {"same_work": False}),
        ("modes=plain,secure", {"modes": (Mode.PLAIN, Mode.SECURE)}),
        ('modes=["plain", "secure"]', {"modes": (Mode.PLAIN, Mode.SECURE)}),
        (f"cards={'12' * 32}", {"other_cards": OtherCards.NONE, "cards": (b"\x12" * 32,)}),
    ],
)
def test_an_assignment_changes_its_setting_and_no_other(assignment: str, changes: dict[str, Any]) -> None:
    before = Policy(version=3)
    assert with_settings(before, [assignment]) == replace(before, **changes)


def test_the_privacy_floor_is_set_and_removed() -> None:
    before = Policy(version=3)
    private = with_settings(before, ["privacy.max_epsilon=8"])
    assert private.privacy is not None
    assert private.privacy.max_epsilon == 8
    assert with_settings(private, ["privacy=none"]) == before


def test_assignment_without_a_value_is_rejected() -> None:
    with pytest.raises(ConfigError, match="same_work: expected NAME=VALUE"):
        with_settings(Policy(version=3), ["minimum_cohort=9", "same_work"])
