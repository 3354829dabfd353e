"""The coordinator's metrics about the fleet, the rounds and the model."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds, round_config
from fleetfed_testing.scraping import complete, parsed
from fleetfed_testing.scripted_gateway import ScriptedGateway
from prometheus_client import generate_latest

from fleetfed.cloud_coordinator.coordinator import monitoring
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime
from fleetfed.cloud_coordinator.coordinator.settings.privacy import CoordinatorNoise
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.monitoring import catalog
from fleetfed.shared.monitoring.catalog import of_role
from fleetfed.shared.monitoring.failures import COUNTED_MODES
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.mqtt.statistics import SessionStatistics
from fleetfed.shared.wire.messages import Command, MemberState, Mode
from fleetfed.shared.wire.topics import Verb

_STATISTICS: dict[str, Any] = dict.fromkeys(SessionStatistics.__dataclass_fields__, 0)
_STATISTICS |= {"connected": True, "version5": True, "connects": 1}
CONNECTED = SessionStatistics(**_STATISTICS)


def look(world: World) -> Samples:
    runtime = SimpleNamespace(
        config=CoordinatorConfig(
            identity=world.config.identity,
            state=world.config.state,
            broker=world.config.broker,
        ),
        certificate=world.identity.certificate,
        coordinator=world.coordinator,
        _clock=world.clock,
        not_ready_reason=lambda: "",
        connection=lambda: (CONNECTED, ByteCount(1000, 2000)),
    )
    return complete(Runtime.collect(cast("Runtime", runtime)))


async def told(world: World, gateway: ScriptedGateway, **device_count: Any) -> None:
    await world.hear(gateway.name, Verb.DEVICE_COUNT, gateway.device_count(now=world.clock.now, **device_count))


async def test_committed_round_updates_round_and_site_metrics(worlds: Callable[..., World]) -> None:
    world = worlds(rounds=plain_rounds(rounds=2, weight_cap=50, target=0.01, interval=5.0))
    north = ScriptedGateway(world.fleet, "north", ["d0", "d1", "d2"])
    south = ScriptedGateway(world.fleet, "south", ["d3", "d4"])
    await world.join(north, south)
    opened = look(world)
    assert opened.value("fleetfed_participation_ratio") is None
    assert opened.value("fleetfed_rounds_to_target") is None
    await told(world, north, round=1, expected=4, answered=3, ready=3, devices=5, lost=1, model_version=1)
    await told(world, south, round=1, expected=4, answered=2, model_version=1)
    await world.run_round(north, south, then_compare=False)

    seen = look(world)
    assert seen.value("fleetfed_rounds_total", "committed") == 1
    assert seen.value("fleetfed_rounds_total", "aborted") == 0
    assert seen.value("fleetfed_round_expected_devices") == 8
    assert seen.value("fleetfed_round_answered_devices") == 5
    assert seen.value("fleetfed_dropouts_total") == 3
    assert seen.value("fleetfed_participation_ratio") == 5 / 8
    assert seen.value("fleetfed_contributions_total") == 5
    assert (seen.value("fleetfed_update_bytes_total") or 0) > 5 * 100
    # Prometheus sees no increase from nothing to one.
    assert seen.value("fleetfed_updates_rejected_total", "outlier", "poisoning") == 0
    assert seen.value("fleetfed_model_version") == 2
    assert (seen.value("fleetfed_model_patch_bytes") or 0) > 0
    assert seen.value("fleetfed_model_loss", "holdout") == pytest.approx(0.5, abs=0.01)
    assert 0 < (seen.value("fleetfed_model_loss", "training") or 0) < 2
    assert seen.value("fleetfed_rounds_to_target") == 1
    assert seen.value("fleetfed_fleet_devices", "north", MemberState.READY) == 3
    assert seen.value("fleetfed_fleet_devices", "north", MemberState.LOST) == 1
    assert seen.value("fleetfed_fleet_devices", "north", MemberState.DISCONNECTED) == 1
    assert seen.value("fleetfed_site_connected", "south") == 1
    assert seen.value("fleetfed_site_model_lag_versions", "south") == 1
    assert seen.value("fleetfed_failures_total", "dropout") == 3
    page = parsed(generate_latest(seen).decode())
    assert page.value("fleetfed_round_duration_seconds_count") == 1
    assert page.value("fleetfed_aggregation_duration_seconds_count") == 1


async def test_sites_beyond_the_label_limit_are_grouped_as_other(
    worlds: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitoring, "_MAX_LABELED_SITES", 1)
    world = worlds(rounds=plain_rounds(weight_cap=50))
    gateways = [ScriptedGateway(world.fleet, f"g{number}", [f"d{number}"]) for number in range(3)]
    await world.join(*gateways)
    seen = look(world)
    assert seen.value("fleetfed_fleet_devices", "g0", MemberState.READY) == 1
    assert seen.value("fleetfed_fleet_devices", "other", MemberState.READY) == 2
    assert seen.value("fleetfed_site_connected", "g1") is None


@pytest.mark.long
async def test_aborted_round_updates_failure_and_abort_metrics(worlds: Callable[..., World]) -> None:
    world = worlds(rounds=plain_rounds(quorum_minimum=3, weight_cap=50))
    gateway = ScriptedGateway(world.fleet, "north", ["d0", "d1", "d2"])
    await world.join(gateway)
    plan, plan_hash, ring = world.plan()
    updates = gateway.train(plan, plan_hash, ring)
    proposal = gateway.propose(
        plan,
        plan_hash,
        [updates[0].message.header.encode()],
        declined={"diverged": 2, "labels": 5, "made_up": 1},
        rejected={"outlier": 3, "late": 1},
    )
    await world.deliver("north", Verb.PROPOSE, proposal)
    commit, commit_hash, _ = world.commits("north")[-1]
    await world.deliver("north", Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    seen = look(world)
    assert seen.value("fleetfed_rounds_total", "aborted") == 1
    assert seen.value("fleetfed_round_aborts_total", "below_minimum", "dropout") == 1
    assert seen.value("fleetfed_consecutive_aborts") == 1
    assert seen.value("fleetfed_declined_total", "diverged", "divergence") == 2
    assert seen.value("fleetfed_declined_total", "other", "none") == 1
    assert seen.value("fleetfed_updates_rejected_total", "outlier", "poisoning") == 3
    assert seen.value("fleetfed_outliers_total") == 3
    assert seen.value("fleetfed_failures_total", "divergence") == 2
    assert seen.value("fleetfed_failures_total", "dropout") == 1
    # Gateways count what they reject.
    assert seen.value("fleetfed_failures_total", "poisoning") == 0
    assert seen.value("fleetfed_participation_ratio") == 0
    assert {str(mode) for mode in COUNTED_MODES} == {labels[0] for labels in seen._values["fleetfed_failures_total"]}
    await world.restart()
    # What is in the database outlives the process.
    assert look(world).value("fleetfed_consecutive_aborts") == 1


@pytest.mark.long
async def test_masked_sums_are_counted_as_revealed_or_failed(worlds: Callable[..., World]) -> None:
    rounds = round_config(mode=Mode.SECURE, minimum_cohort=3, cohort_cap=20, weight_cap=50, interval=5.0)
    world = worlds(rounds=rounds)
    gateways = [ScriptedGateway(world.fleet, name, [f"{name}{i}" for i in range(4)]) for name in ("a", "b")]
    await world.join(*gateways)
    plan, plan_hash, ring = world.plan()
    for gateway in gateways:
        updates = gateway.train(plan, plan_hash, ring)
        proposal = gateway.propose(plan, plan_hash, [update.message.header.encode() for update in updates])
        await world.deliver(gateway.name, Verb.PROPOSE, proposal)
    commit, commit_hash, _ = world.commits("a")[-1]
    await world.deliver("a", Verb.REVEAL, gateways[0].reveal(plan, ring, commit, commit_hash))
    commit, commit_hash, _ = world.commits("b")[-1]
    rejection = gateways[1].reveal(
        plan, ring, commit, commit_hash, reason=RejectReason.BELOW_OWNERS, count=0, words=b""
    )
    await world.deliver("b", Verb.REVEAL, rejection)
    seen = look(world)
    assert seen.value("fleetfed_masked_sums_total", "revealed") == 1
    assert seen.value("fleetfed_masked_sums_total", "failed") == 1
    assert seen.value("fleetfed_failures_total", "privacy") == 1


async def test_dp_round_exports_the_spent_epsilon(worlds: Callable[..., World]) -> None:
    pytest.importorskip("dp_accounting")
    privacy = CoordinatorNoise(noise_multiplier=20.0, participations=10, clip=1.0, epsilon=8.0)
    world = worlds(rounds=plain_rounds(cohort_cap=20, privacy=privacy, interval=5.0))
    assert look(world).value("fleetfed_privacy_epsilon") == 0
    assert look(world).value("fleetfed_privacy_epsilon_limit") == 8.0
    gateway = ScriptedGateway(world.fleet, "north", [f"d{number}" for number in range(8)])
    await world.join(gateway)
    # From when the round opens: devices debit it too.
    assert look(world).value("fleetfed_privacy_epsilon") == pytest.approx(0.18, abs=0.03)
    await world.run_round(gateway)
    seen = look(world)
    assert seen.value("fleetfed_privacy_epsilon") == pytest.approx(0.18, abs=0.03)
    assert seen.value("fleetfed_update_bytes_total") == 0


@pytest.mark.long
async def test_coordinator_exports_its_cataloged_metrics(worlds: Callable[..., World]) -> None:
    world = worlds(rounds=plain_rounds(rounds=1, weight_cap=50, target=0.01))
    gateway = ScriptedGateway(world.fleet, "north", ["d0", "d1"])
    await world.join(gateway)
    await told(world, gateway, round=1, expected=2, answered=2)
    plan, plan_hash, ring = world.plan()
    update = gateway.train(plan, plan_hash, ring)[0]
    header = update.message.header.encode()
    proposal = gateway.propose(plan, plan_hash, [header, b"no header"], declined={"busy": 1}, rejected={"late": 1})
    await world.deliver("north", Verb.PROPOSE, proposal)
    commit, commit_hash, _ = world.commits("north")[-1]
    await world.deliver("north", Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    world.coordinator.counters.count_reveal(failed=True)
    world.coordinator.counters.aborts["late", COUNTED_MODES[0]] += 1
    world.coordinator.context.rejected.add("late")
    seen = set(parsed(generate_latest(look(world)).decode()).kinds)
    of_process = {name for name in of_role(catalog.MetricSource.COORDINATOR) if name.startswith("process_")}
    of_numbers = {"fleetfed_model_error"}
    assert set(of_role(catalog.MetricSource.COORDINATOR)) - seen == of_process | of_numbers


@pytest.mark.long_cases
@pytest.mark.parametrize("reason", ["expired: my patience", "the model diverged"])
async def test_operators_abort_is_counted_as_such_whatever_its_reason(
    world: World, north: ScriptedGateway, reason: str
) -> None:
    await world.ask(Command.ROUND_START)
    await world.ask(Command.ROUND_ABORT, reason=reason)
    assert look(world).value("fleetfed_round_aborts_total", "operator", "none") == 1
    await world.restart()
    row = (await world.ask(Command.ROUND_STATUS)).result["history"][-1]
    assert (row["cause"], row["reason"]) == ("operator", reason)
