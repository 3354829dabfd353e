"""Covers several processes of one operator, with a real coordinator on Mosquitto and on the embedded broker."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import signal
import sys
import urllib.request
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from subprocess import PIPE

import aiomqtt
import pytest
from click.testing import CliRunner
from fleetfed_testing.engines import MosquittoBroker
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.small_models import write_model
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.broker.render import render_acl
from fleetfed.cli.broker import broker as broker_commands
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.models import download_version, upload_model
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID, OPERATOR_ID, WATCHER_ID, user_if_root
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import NoAnswerError
from fleetfed.shared.mqtt.diagnosis import diagnose
from fleetfed.shared.mqtt.slots import slot_certificate, slot_names
from fleetfed.shared.mqtt.tls import TlsFiles, client_context
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES
from fleetfed.shared.trust.policy import OtherCards
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow

FLEETFED = (sys.executable, "-P", "-m", "fleetfed.cli")
DYING = """
import os, signal, sys
from fleetfed.cli.__main__ import main
from fleetfed.cloud_coordinator.coordinator.control.handler import CommandHandler

method = sys.argv.pop(1)
change = CommandHandler._change

async def change_and_die(self, call, command):
    setattr(self if method == "_store" else type(call), method, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    await change(self, call, command)

CommandHandler._change = change_and_die
main()
"""


class Rendered(MosquittoBroker):
    """Mosquitto with the files that the command ``fleetfed broker render`` itself writes."""

    def lay_out(self, directory: Path, keyring: Keyring) -> None:
        super().lay_out(directory, keyring)
        options = (
            "--keys",
            str(keyring.directory),
            "--config",
            str(directory / "broker.toml"),
            "--out",
            str(directory),
        )
        assert CliRunner().invoke(broker_commands, ("render", *options)).exit_code == 0
        if user := user_if_root():
            conf = directory / "mosquitto.conf"
            conf.write_text(f"user {user}\n{conf.read_text()}")


@pytest.fixture(params=["embedded", "mosquitto"])
async def fleet(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[LocalFleet]:
    engine = Rendered() if request.param == "mosquitto" else None
    any_model = {"other_cards": OtherCards.ANY, "largest_step": 0.0}
    async with running(
        tmp_path / "fleet", devices=1, policy=any_model, engine=engine, without=("d-01", "g-north")
    ) as local:
        await local.ask(Command.ROUND_STATUS)
        yield local


def client(fleet: LocalFleet, name: str = OPERATOR_ID, timeout: float = PATIENCE) -> ControlClient:
    return ControlClient(fleet.fleet.operator(name, fleet.port), timeout=timeout)


def connect(fleet: LocalFleet, member: str, *, slot: str = "", client_id: str = "x") -> aiomqtt.Client:
    tls = fleet.directory.keys / "identities" / member / "tls"
    cert = slot_certificate(tls / "cert.pem", slot) if slot else tls / "cert.pem"
    context = client_context(TlsFiles(tls / "ca.pem", cert, tls / "key.pem"))
    return aiomqtt.Client("127.0.0.1", fleet.port, identifier=client_id, tls_context=context, timeout=PATIENCE)


async def test_ten_concurrent_commands_succeed_while_a_dashboard_is_connected(fleet: LocalFleet) -> None:
    options = ("--config", str(fleet.directory.path / "operator.toml"), "--timeout", str(PATIENCE))
    dashboard = await asyncio.create_subprocess_exec(*FLEETFED, "-v", "dashboard", *options, stdout=PIPE, stderr=PIPE)
    assert dashboard.stdout is not None
    try:
        address = (await dashboard.stdout.readline()).decode().split()[-1]
        # A stopped coordinator makes all ten wait, connected, at the same time.
        await fleet.kill(COORDINATOR_ID)
        commands = [
            await asyncio.create_subprocess_exec(*FLEETFED, "-v", *words, "--json", *options, stdout=PIPE, stderr=PIPE)
            for words in [("round", "status"), ("model", "show")] * 5
        ]
        for command in commands:
            assert command.stderr is not None
            await command.stderr.readuntil(b": connected to ")
        await fleet.start_again(COORDINATOR_ID)
        for command in commands:
            printed, log = await command.communicate()
            assert (command.returncode, b": lost " in log, json.loads(printed)["version"]) == (0, False, 1)
        with await asyncio.to_thread(urllib.request.urlopen, address) as page:
            assert page.status == 200
    finally:
        dashboard.send_signal(signal.SIGINT)
        _, log = await dashboard.communicate()
    assert (dashboard.returncode, log.count(b": connected to ")) == (0, 1), log.decode()


async def test_neither_an_operator_nor_a_device_takes_over_another_members_session(fleet: LocalFleet) -> None:
    slot = slot_names(OPERATOR_ID)[0]
    victims = {COORDINATOR_ID: connect(fleet, COORDINATOR_ID), "g-north": connect(fleet, "g-north")}
    victims[slot] = connect(fleet, OPERATOR_ID, slot=slot)
    await fleet.kill(COORDINATOR_ID)
    await fleet.disconnect()
    async with contextlib.AsyncExitStack() as stack:
        for victim in victims.values():
            await stack.enter_async_context(victim)
        for name in victims:
            for member, own in ((WATCHER_ID, ""), (WATCHER_ID, slot_names(WATCHER_ID)[0]), ("d-01", "")):
                async with connect(fleet, member, slot=own, client_id=name) as thief:
                    await thief.subscribe("x")
        for victim in victims.values():
            await victim.subscribe("x")
        # The same test sees a takeover by the owner of the certificate.
        async with connect(fleet, OPERATOR_ID, slot=slot):
            with pytest.raises(aiomqtt.MqttError):
                await anext(victims[slot].messages)


@pytest.mark.parametrize("dies_at", ["_store", "send"], ids=["before the commit", "after the commit"])
async def test_a_request_survives_a_coordinator_that_is_killed_while_it_handles_it(
    fleet: LocalFleet, tmp_path: Path, dies_at: str
) -> None:
    await fleet.kill(COORDINATOR_ID)
    arguments = (dies_at, "coordinator", "run", "--config", str(fleet.directory.config(COORDINATOR_ID)))
    dying = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", DYING, *arguments)
    await fleet.ask(Command.ROUND_STATUS)
    asked = asyncio.create_task(fleet.publish(write_model(tmp_path / "next", 2)))
    assert await asyncio.wait_for(dying.wait(), PATIENCE) == -signal.SIGKILL
    assert not asked.done()
    await fleet.start_again(COORDINATOR_ID)
    assert (await asked)["version"] == 2
    assert [row["version"] for row in (await fleet.ask(Command.MODEL_LIST))["versions"]] == [2, 1]
    assert next(fleet.directory.role(COORDINATOR_ID).rglob("audit.jsonl")).read_text().count('"model.publish"') == 1


async def test_uploads_at_the_same_time_are_all_published(fleet: LocalFleet, tmp_path: Path) -> None:
    async def publish(seed: int) -> None:
        file = write_model(tmp_path / str(seed), seed, width=8000)
        async with client(fleet) as own:
            row = await upload_model(own, file.read_bytes(), file.with_suffix(".card").read_bytes(), timeout=PATIENCE)
            assert (await download_version(own, row.version)).data == file.read_bytes()

    await asyncio.gather(*map(publish, (2, 3, 4)))


async def test_requests_above_the_shared_rate_are_answered_later(fleet: LocalFleet) -> None:
    async with client(fleet) as one, client(fleet) as two:
        while not (await one.request(Command.ROUND_STATUS))["rejected"].get("overloaded"):
            await asyncio.gather(
                *(each.request(Command.RELEASE_LIST) for each in (one, two) * (MAX_BURST_MESSAGES // 8))
            )


async def test_a_revoked_operator_loses_every_slot(fleet: LocalFleet) -> None:
    keyring, broker = Keyring.load(fleet.directory.keys), fleet.directory.role(BROKER_ID)
    async with client(fleet, WATCHER_ID) as one, client(fleet, WATCHER_ID) as two:
        keyring.revoke([WATCHER_ID], now=unix_ms())
        await fleet.ask(Command.KEYS_REVOKE, revocations=keyring.revocations())
        for each in (one, two):
            with pytest.raises(NoAnswerError):
                await each.request(Command.ROUND_STATUS, timeout=0.3)

    async def restart() -> None:
        await fleet.kill(BROKER_ID)
        await fleet.start_broker()
        await fleet.ask(Command.ROUND_STATUS)

    # An open list grants every certificate a device's permissions, unless it denies the name.
    (broker / "acl").write_text(render_acl(inventory_of(keyring, list_devices=False)))
    await restart()
    async with connect(fleet, "g-north") as gateway:
        await gateway.subscribe("ff1/demo/north/d/+/up/+", qos=1)
        for slot in (*slot_names(WATCHER_ID), ""):
            async with connect(fleet, WATCHER_ID if slot else "d-01", slot=slot) as sender:
                await sender.publish(f"ff1/demo/north/d/{slot or 'd-01'}/up/state", b"x", qos=1)
        assert (await anext(gateway.messages)).topic.value == "ff1/demo/north/d/d-01/up/state"

    shutil.copy(keyring.crl_file(), keyring.identity_directory(BROKER_ID) / "tls" / "crl.pem")
    await restart()
    tls = keyring.identity_directory(WATCHER_ID) / "tls"
    for slot in slot_names(WATCHER_ID):
        files = TlsFiles(tls / "ca.pem", slot_certificate(tls / "cert.pem", slot), tls / "key.pem")
        config = replace(fleet.fleet.operator(WATCHER_ID, fleet.port).connection(slot), tls=files)
        found = await asyncio.to_thread(diagnose, config, timeout=PATIENCE)
        if fleet.engine is None:
            # The embedded broker sends no TLS alert, and logs the reason instead.
            assert "may have been revoked" in found
            await eventually(lambda: "certificate revoked" in (fleet.directory.logs / "broker.log").read_text())
        else:
            assert "certificate revoked" in found
