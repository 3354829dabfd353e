"""How the budget of a masked update is divided among tensors."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.settings.aggregation import default_budget
from fleetfed.cloud_coordinator.coordinator.storage.tables import NoiseDecay
from fleetfed.cloud_coordinator.coordinator.training.sketch import choose_slots, enlarge, measure_decay
from fleetfed.models import zoo
from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard, TensorKind
from fleetfed.shared.secure.masking import body_size

CARD = zoo.load("fedkeeper_cnn", 1).card
KINDS = tuple(TensorKind.VARIANCE if slot.name == "hidden/bias" else TensorKind.TRAINED for slot in CARD.tensors)
NORMALIZED = replace(CARD, kinds=KINDS)
META = 38


def slots_of(
    budget: int, *, lane_bits: int = 8, card: ModelCard = CARD, live: bool = False, strict: bool = False
) -> dict[str, int]:
    slots = choose_slots(card, budget=budget, lane_bits=lane_bits, meta_words=META, live=live, strict=strict)
    return {slot.name: count for slot, count in zip(card.tensors, slots, strict=True)}


@pytest.mark.parametrize("lane_bits", [8, 10, 16, 21])
@pytest.mark.parametrize("budget", [2_000, default_budget(CARD.parameters), 300_000])
def test_sketch_body_fills_the_byte_budget(budget: int, lane_bits: int) -> None:
    layout = LaneLayout(sum(slots_of(budget, lane_bits=lane_bits).values()), lane_bits, META, checksum=True)
    assert budget - 50 < body_size(layout.n_words) <= budget


def test_small_layers_are_sent_in_full_and_large_ones_share_the_rest() -> None:
    slots = slots_of(40_000)
    assert (slots["conv1/kernel"], slots["scores/kernel"], slots["hidden/bias"]) == (800, 5120, 512)
    hidden = sum(count for name, count in slots.items() if name.startswith("hidden/kernel"))
    assert hidden == pytest.approx(slots["conv2/kernel"], abs=8)


def test_model_within_the_budget_is_sent_in_full() -> None:
    assert list(slots_of(600_000).values()) == [slot.size for slot in CARD.tensors]


def test_statistics_are_sent_in_full_until_frozen_then_use_one_slot() -> None:
    assert slots_of(800, card=NORMALIZED)["hidden/bias"] == 1
    live = slots_of(800, card=NORMALIZED, live=True)
    assert live["hidden/bias"] == 512
    assert live["conv2/kernel"] > 10


def test_strict_budget_holds_the_live_statistics_or_is_rejected() -> None:
    slots = slots_of(1000, card=NORMALIZED, live=True, strict=True)
    assert slots["hidden/bias"] == 512
    assert body_size(LaneLayout(sum(slots.values()), 8, META, checksum=True).n_words) <= 1000
    with pytest.raises(ConfigError, match=r"at least 856 bytes.*statistics_rounds = 0"):
        slots_of(800, card=NORMALIZED, live=True, strict=True)


def test_too_small_budget_error_reports_the_minimum() -> None:
    with pytest.raises(ConfigError, match="needs at least 344 bytes"):
        slots_of(343)
    assert set(slots_of(344).values()) == {1}


def undone_after(state: NoiseDecay, fraction: float, rounds: int) -> NoiseDecay:
    """Measure rounds in which devices undo this fraction of the last rounding error, with the slots that follow."""
    rng = np.random.default_rng(1)
    budget = choose_slots(CARD, budget=40_000, lane_bits=10, meta_words=META, live=False)
    for _ in range(rounds):
        error, step = rng.standard_normal((2, CARD.parameters), np.float32) * np.array([[0.2], [1]], np.float32)
        state = measure_decay(state, step + fraction * error, error, enlarge(budget, CARD, state), CARD)
    return state


@pytest.mark.long
def test_sketch_keeps_its_size_while_devices_undo_no_noise() -> None:
    assert undone_after(NoiseDecay(), 0.0, 10).assumed == 0


@pytest.mark.long
def test_sketch_grows_after_one_harmful_round_and_shrinks_once_the_harm_ends() -> None:
    grown = undone_after(NoiseDecay(), 0.5, 1)
    assert grown.assumed == pytest.approx(0.5, rel=0.1)
    assert undone_after(grown, 0.0, 25).assumed < 0.002
