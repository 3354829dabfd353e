"""A coordinator that is rolled back while the fleet uses a field that it must understand."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.newer_data import signed_with_limit, with_limit

from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Account
from fleetfed.cloud_coordinator.coordinator.privacy.budget import PRIVACY_ACCOUNT_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.publishing.retained import MANIFEST_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.shared_state import REVOCATIONS_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.storage.store import RUN_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.storage.tables import STATISTICS_DOCUMENT
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.control.commands import GetStatistics
from fleetfed.shared.control.states import State
from fleetfed.shared.system.files import add_checksum, strip_checksum
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Command, Outcome
from fleetfed.shared.wire.topics import Broadcast
from tests.cloud_coordinator.coordinator.recovery.restored import Start, returns, train


@pytest.fixture
async def training(start: Start) -> World:
    """A coordinator that has made version 2, and whose round 2 is open."""
    world = start("own")
    await train(world, 1)
    assert world.plan()[0].round == 2
    return world


async def outcomes(world: World) -> list[str]:
    return [row["outcome"] for row in (await world.ask(Command.ROUND_LIST)).result["rounds"]]


@pytest.mark.long
async def test_unknown_card_aborts_the_round_and_rejects_commands_until_a_model_rollback(training: World) -> None:
    blobs, latest = training.coordinator.context.blobs, training.coordinator.versions.recent[0]
    (card,) = blobs.put(with_limit(blobs.get(latest.card)))
    training.store.update_version(replace(latest, card=card))
    await training.restart()
    assert (training.end().round, training.end().outcome) == (2, Outcome.ABORTED)
    await train(training, 0)
    assert "ModelCard.limit" in (await training.ask(Command.ROUND_STATUS)).result["waiting_for"]
    for command in (Command.ROUND_START, Command.ROUND_EVALUATE, Command.MODEL_SHOW):
        assert "too old to understand ModelCard.limit" in (await training.ask(command)).detail
    assert not (await training.ask(Command.MODEL_ROLLBACK, version=1)).error
    assert "ModelCard.limit" in (await training.ask(Command.MODEL_ROLLBACK, version=2)).detail
    assert not (await training.ask(Command.ROUND_START)).error
    await train(training, 1)
    assert await outcomes(training) == ["committed", "aborted", "committed"]


@pytest.mark.long
async def test_status_works_if_the_scored_version_has_an_unknown_card(training: World) -> None:
    blobs = training.coordinator.context.blobs
    for version in training.coordinator.versions.recent:
        (card,) = blobs.put(with_limit(blobs.get(version.card)))
        training.store.update_version(replace(version, card=card, metrics={"holdout_accuracy": 0.9}))
    await training.restart()
    registry = training.coordinator.registry
    registry.releases = replace(registry.releases, records=())
    training.coordinator.machine.state = State.FINISHED
    assert not (await training.ask(Command.ROUND_STATUS)).error


@pytest.mark.long
async def test_unknown_plan_aborts_only_its_round(training: World) -> None:
    (record,) = training.store.rounds(limit=1)
    training.store.update_round(replace(record, plan=signed_with_limit(record.plan, training.fleet.coordinator)))
    await training.restart()
    assert "Plan.limit" in training.end().reason
    await train(training, 1)
    assert await outcomes(training) == ["committed", "aborted", "committed"]


async def test_unknown_round_settings_pause_rounds_despite_autostart(training: World) -> None:
    training.store.put_document(RUN_DOCUMENT, with_limit(training.store.document(RUN_DOCUMENT) or b""))
    await training.restart()
    await train(training, 0)
    status = (await training.ask(Command.ROUND_STATUS)).result
    assert (status["state"], "RunRequest.limit" in status["waiting_for"]) == ("paused", True)
    assert not (await training.ask(Command.ROUND_START)).error
    await train(training, 1)
    assert await outcomes(training) == ["committed", "aborted", "committed"]


@pytest.mark.long
async def test_unknown_manifest_is_signed_again_and_the_round_resumes(training: World) -> None:
    before, signed = training.manifest(), training.store.document(MANIFEST_DOCUMENT) or b""
    training.store.put_document(MANIFEST_DOCUMENT, signed_with_limit(signed, training.fleet.coordinator))
    await training.restart()
    assert training.manifest() == before
    await train(training, 1)
    assert await outcomes(training) == ["committed", "committed"]


async def test_unknown_trust_bundle_is_not_signed_again_without_its_field_and_opens_no_round(start: Start) -> None:
    world = start("own", autostart=False)
    path = world.config.state / "trust.bin"
    saved = msgpack.unpackb(strip_checksum(path.read_bytes()))
    path.write_bytes(newer := add_checksum(msgpack.packb(saved | {"bundle": with_limit(saved["bundle"])})))
    world.clock.now += DAY_MS
    await world.restart()
    assert "too old to understand TrustBundle.limit" in (await world.ask(Command.ROUND_START)).detail
    assert path.read_bytes() == newer


@pytest.mark.long
async def test_unknown_revocation_list_stops_rounds_and_commands_until_a_newer_one_replaces_it(training: World) -> None:
    fleet = training.fleet
    newer = signed_with_limit(fleet.revocations(3, (77,)), fleet.signer("authority", Role.AUTHORITY, "_"))
    training.store.put_document(REVOCATIONS_DOCUMENT, newer)
    await training.restart()
    assert (training.end().round, training.end().outcome) == (2, Outcome.ABORTED)
    await train(training, 0)
    assert training.coordinator.machine.round is None
    assert "Revocations.limit" in " ".join((await training.ask(Command.ROUND_STATUS)).result["warnings"])
    for command in (Command.ROUND_START, Command.MODEL_SHOW):
        assert "too old to understand Revocations.limit" in (await training.ask(command)).detail
    await returns(training, Broadcast.REVOKED, fleet.revocations(2, ()))
    assert (await training.ask(Command.KEYS_REVOKE, revocations=fleet.revocations(3, ()))).error == "older_list"
    assert training.store.document(REVOCATIONS_DOCUMENT) == newer
    assert not (await training.ask(Command.KEYS_REVOKE, revocations=fleet.revocations(4, (77,)))).error
    assert not (await training.ask(Command.ROUND_START)).error
    await train(training, 1)
    assert await outcomes(training) == ["committed", "aborted", "committed"]


@pytest.mark.slow
async def test_unknown_privacy_account_rejects_private_rounds_and_stays(start: Start) -> None:
    world = start("own", autostart=False)
    world.store.put_document(PRIVACY_ACCOUNT_DOCUMENT, newer := add_checksum(with_limit(codec.encode(Account()))))
    await world.restart()
    await train(world, 0)
    privacy = {"mechanism": "coordinator", "noise_multiplier": 40.0, "epsilon": 8.0}
    assert "too old to understand Account.limit" in (await world.ask(Command.ROUND_START, privacy=privacy)).detail
    assert (world.coordinator.machine.round, world.store.document(PRIVACY_ACCOUNT_DOCUMENT)) == (None, newer)


async def test_unknown_statistics_reject_only_the_command_that_reads_them(training: World) -> None:
    training.store.put_document(STATISTICS_DOCUMENT, with_limit(codec.encode({})))
    assert "too old to understand" in (await training.ask(GetStatistics.command, round=1)).detail
    assert not (await training.ask(Command.ROUND_STATUS)).error
