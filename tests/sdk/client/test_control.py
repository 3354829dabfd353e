"""The control client against a scripted coordinator, over a real broker with TLS and its access list."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from fleetfed_testing.replies import reply_table
from fleetfed_testing.scripted_coordinator import Scripted
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.cli.options.control import connected
from fleetfed.cli.round import follow_rounds
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust
from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.replies import RoundStatus
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageId, MessageKind, parse_header
from fleetfed.shared.wire.messages import Command, MemberState, Presence, Request, Response, Status
from fleetfed.shared.wire.topics import Broadcast


async def test_request_sends_the_command_and_returns_its_result(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    async with ControlClient(operator, timeout=PATIENCE) as client:
        result = await client.request(Command.ROUND_START, {"rounds": 3, "training": {"epochs": 2}})
    assert result == {"command": "round.start"}
    assert coordinator.heard[0][0] == Request(
        command=Command.ROUND_START, arguments={"rounds": 3, "training": {"epochs": 2}}
    )


async def test_out_of_order_responses_are_matched_to_their_requests(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    held: list[tuple[str, bytes]] = []

    def backwards(request: Request, message: MessageId) -> list[tuple[str, bytes]]:
        held.insert(0, coordinator.answer(message, result={"command": request.command}))
        return held if len(held) == 3 else []

    coordinator.script = backwards
    commands = [Command.MODEL_LIST, Command.FLEET_LIST, Command.ROUND_STATUS]
    async with ControlClient(operator, timeout=PATIENCE) as client:
        results = await asyncio.gather(*(client.request(command) for command in commands))
    assert [result["command"] for result in results] == [command.value for command in commands]


async def test_revocations_wait_for_the_list_that_the_response_names(
    operator: OperatorConfig, coordinator: Scripted, keyring: Keyring, tmp_path: Path
) -> None:
    # Other tests share the key directory.
    copy = Keyring.load(shutil.copytree(keyring.directory, tmp_path / "keys"))
    copy.revoke(["mallory"], now=unix_ms())
    coordinator.script = lambda _, message: [coordinator.answer(message, revocations=1)]
    async with ControlClient(operator, timeout=PATIENCE) as client:
        reading = asyncio.create_task(client.revocations())
        await coordinator.asked.wait()
        await client.request(Command.ROUND_STATUS)
        assert not reading.done()
        await coordinator.say(Broadcast.REVOKED, copy.revocations())
        assert (await reading).version == 1


async def test_rejected_error_carries_the_label_and_detail(operator: OperatorConfig, coordinator: Scripted) -> None:
    coordinator.script = lambda _, message: [coordinator.answer(message, error="no_model", detail="publish one first")]
    async with ControlClient(operator, timeout=PATIENCE) as client:
        with pytest.raises(RejectedError, match="publish one first") as caught:
            await client.request(Command.ROUND_START)
    assert caught.value.label == "no_model"


async def test_forged_or_corrupt_responses_are_counted_and_ignored(
    operator: OperatorConfig, coordinator: Scripted, keyring: Keyring
) -> None:
    mallory = Identity.load(keyring.identity_directory("mallory"))
    signer = mallory.signer(sequence=lambda: 1, randomness=os.urandom)

    def forged(request: Request, message: MessageId) -> list[tuple[str, bytes]]:
        topic, good = coordinator.answer(message, result={"real": True})
        lie = signer.sign(MessageKind.RESPONSE, Response(request=message, result={"real": False}), now=unix_ms())
        flipped = good[:-1] + bytes([good[-1] ^ 1])
        return [(topic, b"nonsense"), (topic, lie.encode()), (topic, flipped), (topic, good)]

    coordinator.script = forged
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert await client.request(Command.ROUND_STATUS) == {"real": True}
        assert client.rejected == {"truncated": 1, "wrong_role": 1, "body_mismatch": 1}


@pytest.mark.long
async def test_timeout_error_reports_that_the_coordinator_is_connected(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    await coordinator.say(Broadcast.NODE, codec.encode(Presence(state=MemberState.READY, session=1)))
    coordinator.script = lambda *_: []
    async with ControlClient(operator, timeout=PATIENCE) as client:
        await eventually(lambda: client.coordinator)
        with pytest.raises(NoAnswerError, match="is connected, but"):
            await client.request(Command.ROUND_STATUS, timeout=0.3)


@pytest.mark.long
async def test_command_expiry_equals_the_request_timeout(operator: OperatorConfig, coordinator: Scripted) -> None:
    coordinator.script = lambda *_: []
    async with ControlClient(operator, timeout=PATIENCE) as client:
        with pytest.raises(NoAnswerError):
            await client.request(Command.ROUND_START, timeout=0.3)
    ((_, _, message),) = coordinator.heard
    header = parse_header(message).fields
    assert header.expires_at - header.issued_at == 300


@pytest.mark.long
async def test_timeout_error_without_a_presence_message_names_a_broker_restart(operator: OperatorConfig) -> None:
    async with ControlClient(operator, timeout=PATIENCE) as client:
        with pytest.raises(NoAnswerError, match=r"not connected since this broker started.*just restarted"):
            await client.request(Command.ROUND_STATUS, timeout=0.3)


@pytest.mark.long
async def test_timeout_error_reports_that_the_coordinator_is_lost(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    await coordinator.say(Broadcast.NODE, codec.encode(Presence(state=MemberState.LOST, session=1)))
    coordinator.script = lambda *_: []
    async with ControlClient(operator, timeout=PATIENCE) as client:
        await eventually(lambda: client.coordinator)
        with pytest.raises(NoAnswerError, match=r"is lost\. Start it"):
            await client.request(Command.ROUND_STATUS, timeout=0.3)


@pytest.mark.long
async def test_unreachable_broker_raises_no_answer_error(operator: OperatorConfig, broker: EmbeddedBroker) -> None:
    await broker.stop()
    with pytest.raises(NoAnswerError, match="is the broker running"):
        async with ControlClient(operator, timeout=0.3):
            pass


@pytest.mark.long
async def test_broker_of_another_fleet_is_reported_as_untrusted(operator: OperatorConfig, tmp_path: Path) -> None:
    other = Keyring.create(tmp_path / "other", "demo", now=unix_ms())
    other.issue([NewMember(id="operator", role=MemberRole.OPERATOR)], now=unix_ms())
    make_trust(other, now=unix_ms())
    stranger = replace(operator, identity=other.identity_directory("operator"))
    with pytest.raises(NoAnswerError, match="not trusted"):
        async with ControlClient(stranger, timeout=0.5):
            pass


@pytest.mark.long
async def test_request_is_resent_unchanged_after_reconnect(
    operator: OperatorConfig, coordinator: Scripted, broker: EmbeddedBroker
) -> None:
    coordinator.script = lambda *_: []
    async with ControlClient(operator, timeout=PATIENCE) as client:
        asked = asyncio.create_task(client.request(Command.ROUND_STATUS))
        await coordinator.asked.wait()
        coordinator.script = lambda _, message: [coordinator.answer(message, result={"late": True})]
        # The broker forgets everything: whoever of the two is back first, the command must get through.
        coordinator.births = True
        await broker.stop()
        await broker.start()
        assert await asked == {"late": True}
    assert len({payload for _, _, payload in coordinator.heard}) == 1
    assert len(coordinator.heard) >= 2


async def test_pending_request_is_resent_when_the_coordinator_restarts(
    operator: OperatorConfig, coordinator: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed.sdk.client.control._FIRST_RESEND_SECONDS", 2 * PATIENCE)
    coordinator.script = lambda *_: []
    async with ControlClient(operator, timeout=PATIENCE) as client:
        asked = asyncio.create_task(client.request(Command.ROUND_PAUSE))
        await coordinator.asked.wait()
        coordinator.script = lambda _, message: [coordinator.answer(message, result={"late": True})]
        await coordinator.say(Broadcast.NODE, codec.encode(Presence(state=MemberState.READY, session=2)))
        assert await asked == {"late": True}
    first, second = (payload for _, _, payload in coordinator.heard)
    assert first == second


async def test_timeout_error_suggests_a_missing_acl_entry(
    operator: OperatorConfig, broker: EmbeddedBroker, tmp_path: Path
) -> None:
    (tmp_path / "acl").write_text("user coordinator\ntopic #\n")
    broker.reload()
    async with ControlClient(operator, timeout=PATIENCE) as client:
        with pytest.raises(NoAnswerError, match="ACL does not include operator"):
            await client.request(Command.ROUND_STATUS, timeout=0.1)


async def test_watching_sees_the_retained_status_and_each_change(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    first = Status(state="collecting", round=1, version=1, accepted=0, expected=2)
    second = replace(first, accepted=2)
    await coordinator.status(first)
    async with ControlClient(operator, timeout=PATIENCE) as client:
        statuses = client.watch()
        assert await anext(statuses) == first
        await coordinator.status(second)
        assert await anext(statuses) == second


async def test_watch_until_idle_ignores_status_of_an_offline_coordinator(
    operator: OperatorConfig, coordinator: Scripted, capsys: pytest.CaptureFixture[str]
) -> None:
    old = Status(state="finished", round=3, version=4)
    seen: list[Status] = []
    coordinator.script = lambda request, message: []
    await coordinator.status(old)
    async with ControlClient(operator, timeout=PATIENCE) as client:
        watching = asyncio.create_task(follow_rounds(client, seen.append, until_idle=True, timeout=1.0))
        await eventually(lambda: len(coordinator.heard) == 2)
        assert seen == [old]
        assert "The coordinator is unreachable" in capsys.readouterr().err
        # It is back, and takes the rounds up again.
        states = ["waiting", "finished"]
        coordinator.script = lambda request, message: [
            coordinator.answer(message, result=reply_table(RoundStatus, state=states.pop(0)))
        ]
        await coordinator.status(old)
        await eventually(lambda: states == ["finished"])
        assert not watching.done()
        await coordinator.status(replace(old, state="collecting", round=4))
        await coordinator.status(replace(old, round=4, version=5))
        await watching
    assert seen[-1].version == 5
    assert capsys.readouterr().err == ""


@pytest.mark.long
async def test_watching_keeps_its_connection_while_commands_run(
    keyring: Keyring, broker: EmbeddedBroker, coordinator: Scripted, tmp_path: Path
) -> None:
    config = tmp_path / "operator.toml"
    identity = keyring.identity_directory("operator")
    config.write_text(f'identity = "{identity}"\nbroker = {{ host = "127.0.0.1", port = {broker.port} }}\n')
    coordinator.script = lambda asked, message: [
        coordinator.answer(message, result=reply_table(RoundStatus, command=asked.command, state="collecting"))
    ]
    await coordinator.status(Status(state="collecting", round=1, version=1))
    program = (sys.executable, "-P", "-m", "fleetfed.cli", "-v", "round", "watch", "-c", str(config))
    watching = await asyncio.create_subprocess_exec(*program, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert watching.stdout is not None
    assert await watching.stdout.readline() == b"collecting: round 1, version 1\n"
    for command in (Command.FLEET_LIST, Command.MODEL_LIST, Command.ROUND_PAUSE):
        answer = await asyncio.to_thread(
            connected, config, partial(ControlClient.request, command=command), timeout=PATIENCE
        )
        assert answer["command"] == command.value
    await coordinator.status(Status(state="paused", round=1, version=1))
    assert await watching.stdout.readline() == b"paused: round 1, version 1\n"
    watching.send_signal(signal.SIGINT)
    _, log = await watching.communicate()
    assert log.count(b": connected to ") == 1, log.decode()


async def test_oversized_command_is_rejected_before_sending(operator: OperatorConfig, coordinator: Scripted) -> None:
    async with ControlClient(operator, timeout=PATIENCE) as client:
        with pytest.raises(ConfigError, match="but the limit is 65536"):
            await client.request(Command.MODEL_PUBLISH, {"data": os.urandom(70_000)})
    assert not coordinator.heard


@pytest.mark.long
async def test_sequence_numbers_increase_across_client_sessions(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    from fleetfed.shared.wire.envelope import parse_header

    for _ in range(3):
        async with ControlClient(operator, timeout=PATIENCE) as client:
            await client.request(Command.ROUND_STATUS)
    numbers = [parse_header(payload).fields.sequence for _, _, payload in coordinator.heard]
    assert numbers == sorted(set(numbers))


async def test_an_identity_of_another_role_is_rejected(operator: OperatorConfig, keyring: Keyring) -> None:
    wrong = replace(operator, identity=keyring.identity_directory("coordinator"))
    with pytest.raises(ConfigError, match="needs operator"):
        ControlClient(wrong)
