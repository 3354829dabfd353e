"""Covers alerts as an operator gets them: Prometheus scrapes a fleet of processes, and something breaks.

The shipped rules with their thresholds; only their durations are shorter (`monitored_fleet.SPEEDUP`).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import time
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from fleetfed_testing.impostor import commit_to_one, impostor
from fleetfed_testing.local_fleet import prepared, running
from fleetfed_testing.monitored_fleet import (
    SHORTEST,
    SPEEDUP,
    break_connection,
    connect_through,
    digits,
    instance,
    monitored,
    publish,
    reissue,
    set_behavior,
    small_disk,
)
from fleetfed_testing.prometheus import ALERTS
from fleetfed_testing.proxies import Proxy
from fleetfed_testing.simulated_digits import run
from fleetfed_testing.trainers import DRIFTED

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.trust.expiry import METADATA_LIFETIME_DAYS, UNLIMITED_LIFETIME_DAYS
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb

pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus")]

LONGEST: Final = 900.0
"""Seconds: the longest ``for`` that a rule has."""
_SELECTOR: Final = re.compile(r"\b(?:(?:fleetfed|process)_\w+|up)\b(?:\{[^}]*\})?")

_ROUNDS: Final[dict[str, Any]] = {"deadline": 5.0, "expires": 8.0, "start_when": 2}


async def test_healthy_fleet_fires_no_alerts(tmp_path: Path) -> None:
    rounds = {"mode": "secure", "minimum_cohort": 2, "start_when": 4, "interval": 0.5}
    shape: dict[str, Any] = {
        "devices": 4,
        "cohort": 2,
        "gateways": 2,
        "trainer": "misbehaving",
        "rounds": rounds,
    }
    async with prepared(tmp_path / "fleet", metrics=True, **shape) as fleet:
        digits(fleet)
        await fleet.start()
        async with monitored(fleet) as prometheus:
            await fleet.begin(0)
            # A busy machine starts the fleet more slowly than the shortened rules allow.
            await prometheus.holds("absent(ALERTS)")
            prometheus.began = time.time()
            # Longer than any rule waits.
            await prometheus.holds(f"vector(time()) > {prometheus.began + 2 * SHORTEST + LONGEST / SPEEDUP}")
            await fleet.until(lambda status: status.round > 5)
            assert not [alert for alert, states in prometheus.ever().items() if "firing" in states]
            assert prometheus.ask("alerts")["alerts"] == []
            shipped = yaml.safe_load(ALERTS.read_text())["groups"]
            found = prometheus.rules()
            assert {rule["name"] for rule in found} == {rule["alert"] for group in shipped for rule in group["rules"]}
            assert [rule for rule in found if rule["health"] != "ok" or rule.get("lastError")] == []
            selectors = {selector for rule in found for selector in _SELECTOR.findall(rule["query"])}
            # A site has a series only for its current state, and this Prometheus scrapes no device.
            selectors = {"fleetfed_site_state" if "fleetfed_site_state{" in each else each for each in selectors}
            assert {each for each in selectors if not prometheus.shows(each)} == {'fleetfed_build_info{role="device"}'}


async def test_killed_processes_fire_alerts_that_clear_after_restart(tmp_path: Path) -> None:
    # Plain rounds, because one device remains at each site.
    fleet_shape: dict[str, Any] = {
        "devices": 4,
        "plain": True,
        "gateways": 2,
        "trainer": "misbehaving",
        "rounds": _ROUNDS,
    }
    async with running(tmp_path / "fleet", metrics=True, **fleet_shape) as fleet, monitored(fleet) as prometheus:
        await fleet.kill("g-south")
        await prometheus.until(firing={"FleetfedSiteDown": [{"site": "south"}]}, quiet=("FleetfedTargetDown",))
        assert "firing" in prometheus.ever()["FleetfedSiteDown"]
        await fleet.begin(5)
        await prometheus.until(firing={"FleetfedStale": [{"site": "south"}]})
        await fleet.until(lambda status: status.state == "finished")
        await fleet.start_again("g-south")
        await prometheus.until(quiet=("FleetfedTargetDown", "FleetfedSiteDown", "FleetfedStale"))

        await fleet.kill(BROKER_ID)
        others = [instance(fleet, name) for name in (COORDINATOR_ID, "g-north", "g-south")]
        await prometheus.until(firing={"FleetfedNotReady": others})
        await fleet.start_again(BROKER_ID)
        await prometheus.until(quiet=("FleetfedNotReady",))

        await fleet.kill(COORDINATOR_ID)
        await prometheus.until(firing={"FleetfedTargetDown": [instance(fleet, COORDINATOR_ID)]})
        await fleet.start_again(COORDINATOR_ID)
        await prometheus.until(quiet=("FleetfedTargetDown",))

        # Rounds go on without whoever is gone already: these two go in the middle of one.
        fleet.hold("d-01", "d-03")
        await fleet.begin(1)
        await fleet.answered(2)
        for name in ("d-01", "d-03"):
            await fleet.kill(name)
        cloud = instance(fleet, COORDINATOR_ID)
        await prometheus.until(firing={"FleetfedDevicesLost": [{"site": "north"}], "FleetfedParticipationLow": [cloud]})
        fleet.release("d-01", "d-03")
        for name in ("d-01", "d-03"):
            await fleet.start_again(name)
        await prometheus.until(quiet=("FleetfedDevicesLost",))
        await fleet.begin(1)
        await prometheus.until(quiet=("FleetfedParticipationLow",))


async def test_invalid_messages_and_repeated_reconnects_fire_alerts(tmp_path: Path) -> None:
    shape: dict[str, Any] = {"devices": 4, "cohort": 2, "gateways": 2, "trainer": "misbehaving", "rounds": _ROUNDS}
    with contextlib.ExitStack() as stack:
        async with prepared(tmp_path / "fleet", metrics=True, **shape) as fleet:
            line = stack.enter_context(Proxy(fleet.port))
            fleet.lay_out()
            connect_through(fleet, "g-north", line.port)
            await fleet.start_broker()
            for name in (COORDINATOR_ID, "g-north", "g-south", "d-01"):
                await fleet.start_again(name)
            async with monitored(fleet) as prometheus:
                south = instance(fleet, "g-south")
                identity = fleet.directory.keys / "identities" / "d-02"
                async with impostor(identity, fleet.port) as thief:
                    await thief.say(Verb.DECLINE, thief.forged(), times=8)
                    await thief.say(Verb.DECLINE, thief.too_large(), times=15)
                    await prometheus.until(firing={"FleetfedPoisoning": [{}], "FleetfedOverload": [south]})
                await break_connection(fleet, "g-north", line, times=8)
                await prometheus.until(firing={"FleetfedReconnects": [{"side": "site", **instance(fleet, "g-north")}]})


async def test_aborted_rounds_and_divergence_fire_alerts(tmp_path: Path) -> None:
    rounds = {"start_when": 4}
    policy = {"same_work": False, "largest_step": 0.0}
    async with prepared(
        tmp_path / "fleet", metrics=True, devices=4, plain=True, policy=policy, trainer="misbehaving", rounds=rounds
    ) as fleet:
        digits(fleet)
        await fleet.start()
        async with monitored(fleet) as prometheus:
            set_behavior(fleet, "stands out", "d-04")
            await fleet.begin(3)
            await prometheus.until(firing={"FleetfedQuarantine": [{}], "FleetfedFailedUpdates": [{}]})
            await fleet.finished(3)
            set_behavior(fleet, "", "d-04")
            await fleet.ask(Command.FLEET_UNQUARANTINE, id="d-04")
            await prometheus.until(quiet=("FleetfedQuarantine",))

            set_behavior(fleet, "runs away")
            await fleet.begin(3, stop_at_divergence=False)
            await prometheus.until(firing={"FleetfedValidationLossRising": [{}]})
            await fleet.finished(6)
            await fleet.ask(Command.MODEL_ROLLBACK, version=4)
            set_behavior(fleet, "explodes")
            await fleet.begin(3, stop_at_divergence=False)
            await prometheus.until(firing={"FleetfedRoundsAbort": [{}]}, quiet=("FleetfedValidationLossRising",))
            await fleet.ask(Command.ROUND_PAUSE)
            await fleet.until(lambda status: status.state == "paused")
            await fleet.begin(3)
            await prometheus.until(firing={"FleetfedModelDiverged": [{}]}, quiet=("FleetfedRoundsWait",))
            set_behavior(fleet, "")
            await fleet.begin(3)
            await prometheus.until(quiet=("FleetfedRoundsAbort", "FleetfedModelDiverged"))
            await fleet.until(lambda status: status.state == "finished")


async def test_releases_that_devices_hold_back_fire_their_alerts(tmp_path: Path) -> None:
    # A rollback needs an earlier release that is usable.
    trained = await asyncio.to_thread(run, 3, epochs=5, optimizer="adam", learning_rate=0.003)
    shape: dict[str, Any] = {"devices": 4, "plain": True, "policy": {"same_work": False}, "trainer": "misbehaving"}
    async with prepared(tmp_path / "fleet", metrics=True, **shape) as fleet:
        digits(fleet)
        fleet.settings.tables["release"] = {"seconds": 10.0}
        await fleet.start()
        async with monitored(fleet) as prometheus:
            published = await fleet.publish(trained.save(tmp_path / "trained.tflite"))
            await fleet.ask(Command.RELEASE_PROMOTE, version=published["version"])
            # A device skips a release that is replaced at once, and then has nothing to compare the next one with.
            await fleet.used_by_all(published["version"])
            # The first model knows nothing, and the devices see that.
            await fleet.publish(fleet.model)
            untrained = (await fleet.ask(Command.ROUND_STATUS))["version"]
            await fleet.ask(Command.RELEASE_PROMOTE, version=untrained, percent=99)
            await prometheus.until(firing={"FleetfedReleaseRolledBack": [{}]})
            await fleet.used_by_all(published["version"])
            await fleet.ask(Command.RELEASE_PROMOTE, version=untrained)
            await prometheus.until(firing={"FleetfedReleaseHeldBack": [{}]}, quiet=("FleetfedReleaseRolledBack",))
            await fleet.used_by_all(published["version"])


async def test_data_drift_fires_the_drift_alert(tmp_path: Path) -> None:
    rounds = {"start_when": 2, "minimum_sums": 1, "drift": {"rounds": 1, "interval": 0}}
    async with prepared(
        tmp_path / "fleet",
        metrics=True,
        devices=2,
        cohort=2,
        policy={"exact_statistics": True},
        trainer="misbehaving",
        rounds=rounds,
    ) as fleet:
        await fleet.start()
        async with monitored(fleet) as prometheus:
            await fleet.ask(Command.RELEASE_HOLD)
            await fleet.begin(1)
            await fleet.finished(1)
            (fleet.directory.path / DRIFTED).touch()
            await fleet.begin(1)
            await prometheus.until(firing={"FleetfedDrift": [{}]})


async def test_expiring_trust_and_failing_sums_raise_alerts(tmp_path: Path) -> None:
    rounds = {**_ROUNDS, "mode": "secure", "minimum_cohort": 2, "deadline": 20.0, "expires": 30.0}
    shape: dict[str, Any] = {"devices": 2, "cohort": 2, "trainer": "repeatable", "rounds": rounds}
    async with running(tmp_path / "fleet", metrics=True, **shape) as fleet, monitored(fleet) as prometheus:
        everybody = [instance(fleet, name) for name in (COORDINATOR_ID, "g-north")]
        keyring = Keyring.load(fleet.directory.keys)
        await reissue(fleet, keyring, "g-north", days=3)
        await publish(fleet, days=10)
        north = instance(fleet, "g-north")
        await prometheus.until(
            firing={
                "FleetfedTrustExpires": [{"metadata": "targets", **each} for each in everybody],
                "FleetfedCertificateExpires": [{"certificate": kind, **north} for kind in ("identity", "tls")],
            }
        )
        await reissue(fleet, keyring, "g-north", days=UNLIMITED_LIFETIME_DAYS)
        await publish(fleet, days=METADATA_LIFETIME_DAYS)
        await prometheus.until(quiet=("FleetfedTrustExpires", "FleetfedCertificateExpires"))

        await fleet.kill("d-02")
        honest = fleet.fleet.command("d-02")
        faulty = ["fleetfed_testing.garbage_device" if word == "fleetfed.device" else word for word in honest]
        await fleet.fleet.supervisor.start("d-02", faulty)
        await fleet.begin()
        await prometheus.until(firing={"FleetfedMaskedSumsFail": [{}]})

        await publish(fleet, days=0, seconds=5)
        # The failed round is due again, and cannot open with stale trust metadata.
        await prometheus.until(firing={"FleetfedTrustStale": everybody, "FleetfedRoundsWait": everybody[:1]})
        await publish(fleet, days=METADATA_LIFETIME_DAYS)
        await prometheus.until(quiet=("FleetfedTrustStale",))


async def test_nearly_full_disk_fires_the_disk_full_alert(tmp_path: Path) -> None:
    async with prepared(tmp_path / "fleet", metrics=True, devices=1) as fleet:
        fleet.lay_out()
        with small_disk(fleet.directory.role("g-north") / "state") as state:
            usage = shutil.disk_usage(state)
            (state / "ballast").write_bytes(bytes(usage.free - usage.total // 20))
            await fleet.start_broker()
            await fleet.start_again("g-north")
            async with monitored(fleet, "g-north") as prometheus:
                await prometheus.until(firing={"FleetfedDiskFull": [instance(fleet, "g-north")]})
            await fleet.kill("g-north")


async def test_exhausted_privacy_budget_fires_the_privacy_budget_alert(tmp_path: Path) -> None:
    pytest.importorskip("dp_accounting", reason="needs the extra `privacy`")
    rounds = {"start_when": 4, "privacy": {"epsilon": 8.0, "delta": 1e-5, "participations": 1}}
    shape: dict[str, Any] = {"devices": 4, "cohort": 2, "trainer": "misbehaving", "rounds": rounds}
    async with running(tmp_path / "fleet", metrics=True, **shape) as fleet, monitored(fleet) as prometheus:
        await fleet.begin(1)
        await prometheus.until(firing={"FleetfedPrivacyBudget": [instance(fleet, COORDINATOR_ID)]})


async def test_commit_to_a_single_update_fires_the_commits_rejected_alert(tmp_path: Path) -> None:
    rounds = {"mode": "secure", "minimum_cohort": 2, "deadline": 10.0, "expires": 15.0, "start_when": 2}
    shape: dict[str, Any] = {"devices": 2, "cohort": 2, "trainer": "misbehaving", "rounds": rounds}
    async with running(tmp_path / "fleet", metrics=True, **shape) as fleet, monitored(fleet) as prometheus:
        fleet.hold()
        await fleet.begin()
        for name in fleet.devices:
            await fleet.training(name)
        await fleet.kill(COORDINATOR_ID)
        fleet.release()
        await commit_to_one(fleet.directory.keys / "identities" / COORDINATOR_ID, fleet.port)
        # The round ends as any other, and with it what is counted.
        await fleet.start_again(COORDINATOR_ID)
        await prometheus.until(firing={"FleetfedCommitsRejected": [instance(fleet, "g-north")]})
