"""Covers random histories of a fleet: nothing counts twice, nothing accepted is lost, all rounds end."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, Phase, given, note, settings
from hypothesis import strategies as st

from tests.simulation.ops import Op, StartRound, child_failures, operations
from tests.simulation.setting import MQTT311, PLAIN, SECURE, SOAK, TIERS
from tests.simulation.world import simulate

_SETTINGS = {"plain": PLAIN, "secure": SECURE, "mqtt311": MQTT311, **TIERS}
_QUIET = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.large_base_example]


def run(name: str, runs: int, **options: object) -> None:
    """So many random runs; one that fails ends with the line that repeats it in a test of its own."""
    setting = _SETTINGS[name]
    histories = operations(setting)
    if name in TIERS:
        histories = st.one_of(child_failures(setting), histories)

    @settings(max_examples=runs, suppress_health_check=_QUIET, **options)  # type: ignore[arg-type]
    @given(st.integers(1, 2), histories, st.integers(0, 1000))
    def look(rounds: int, done: list[Op], seed: int) -> None:
        steps = [StartRound(rounds), *done]
        note(f"Repeat it with: simulate({steps}, seed={seed}, setting={name.upper()})")
        simulate(steps, seed=seed, setting=setting)

    look()


# Time does not matter here: what a machine under load cannot do in a minute is no failure.
@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", _SETTINGS)
def test_invariants_hold_for_a_few_random_operation_sequences(name: str) -> None:
    run(name, 3, phases=[Phase.explicit, Phase.generate, Phase.shrink])


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", _SETTINGS)
def test_invariants_hold_for_many_random_operation_sequences(name: str) -> None:
    soak_runs = 400 if name in TIERS else 1500
    run(name, soak_runs if SOAK else 25, derandomize=not SOAK, print_blob=True)
