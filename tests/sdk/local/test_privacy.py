"""The privacy modes that a demo's tree allows."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.modes.select import masking_of
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.models import zoo
from fleetfed.sdk.local import topology
from fleetfed.sdk.local.privacy import SecureDemo, choose, mode_of
from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.policy import policy_gaps
from fleetfed.shared.wire.messages import Mode


def test_updates_are_masked_unless_the_user_chooses_plain_rounds() -> None:
    tree = topology.build_topology(devices=10, gateways=2, tiers=1)
    private = choose(mode_of({}), tree, fraction=1.0)
    assert (private, private.note) == (SecureDemo(minimum_cohort=5), "")
    assert private.rounds(tree) == {
        "aggregation": {"mode": "secure", "minimum_cohort": 5},
        "selection": {"cohort_cap": 10},
    }
    lonely = topology.build_topology(devices=3, gateways=2, tiers=1)
    assert choose(Mode.PLAIN, lonely, fraction=1.0).rounds(lonely) == {"aggregation": {"mode": "plain"}}
    assert (
        "sums of only 3"
        in choose(Mode.SECURE, topology.build_topology(devices=6, gateways=2, tiers=1), fraction=1.0).note
    )


def test_the_policy_enforces_what_the_rounds_use_and_pins_the_model() -> None:
    tree = topology.build_topology(devices=8, gateways=2, tiers=1)
    private = choose(Mode.SECURE, tree, fraction=1.0)
    policy = private.policy(Path(zoo.__file__).with_name("digits.tflite"))
    rounds = config.build(RoundConfig, dict(private.rounds(tree)), where="demo")
    assert policy_gaps(policy, masking_of(rounds, seal_key=b""), None) == []
    assert (len(policy.cards), policy.allows_card(bytes(32))) == (1, False)


def test_too_few_devices_for_secure_mode_error_suggests_plain_mode() -> None:
    with pytest.raises(ConfigError, match=r"at least 4 devices.*--mode plain"):
        choose(Mode.SECURE, topology.build_topology(devices=3, gateways=2, tiers=1), fraction=1.0)


def test_minimum_cohort_leaves_a_margin_for_random_selection() -> None:
    tree = topology.build_topology(devices=40, gateways=2, tiers=1)
    assert choose(Mode.SECURE, tree, fraction=0.5) == SecureDemo(minimum_cohort=5)


@pytest.mark.parametrize("mode", Mode)
def test_every_privacy_mode_has_a_one_line_summary(mode: Mode) -> None:
    private = choose(mode, topology.build_topology(devices=10, gateways=2, tiers=1), fraction=1.0)
    said = private.who_learned_what()
    assert said.startswith("Privacy: ")
    assert "\n" not in said
    sentence, pointer = said.split(". ")
    assert ("not masked" in sentence) == (mode is Mode.PLAIN)
    assert pointer == "See docs/concepts/threat-model.md."
    assert ("5 devices or more" in said) == (mode is not Mode.PLAIN)


@pytest.mark.parametrize("mode", list(Mode))
def test_the_mode_can_be_read_back_from_the_coordinators_config(mode: Mode) -> None:
    tree = topology.build_topology(devices=4, gateways=1, tiers=1)
    assert mode_of(choose(mode, tree, fraction=1).rounds(tree)) is mode
