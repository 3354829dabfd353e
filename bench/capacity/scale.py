"""Rounds of a large fleet with default settings: a real coordinator, real gateways, and Mosquitto.

For each round it prints how many updates were accepted and counted, the bytes that a device sent and received, the
processor time and memory of the coordinator with its workers. Nobody asks for the status in those rounds, because that
would add a third to the time. In one more round, an operator asks for `round.status` 0.1 s after each answer, which is
about all that its rate limit allows. That round gives the longest wait. Use an idle machine.

The baseline is the bare cryptography of a masked update, measured after each round: two signature checks, one sealed
seed and one mask. Exit status 1: an accepted update was not counted, or one of the printed limits is exceeded.

The model is FedKeeper's CNN. The devices are synthetic. Each has its own key, and masks and signs with the device's own
functions. They share a few random deltas and one connection, so the broker's cost of sessions is not measured;
`load.py` does that. Gateways run at the lowest priority, because real ones have their own machines.

By default, one Mosquitto serves the whole fleet. It serves nobody while it saves its state, which includes each site's
copy of the model. With `--site-brokers`, each site has its own Mosquitto, as a large fleet should.

    python -m bench.capacity.scale --devices 1200 --sites 2 --mode plain --mode masked --mode private
    python -m bench.capacity.scale --devices 10000 --sites 5 --tiers 2
    python -m bench.capacity.scale --devices 100 5000 50000 --mode masked --rounds 1 --site-brokers --plot FILE.png
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import copy
import dataclasses
import itertools
import math
import multiprocessing
import os
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from bench.support import bare_cryptography
from bench.support.load_client import Line
from bench.support.process_usage import children, cpu_seconds, peak_megabytes
from fleetfed.broker.mosquitto import find_mosquitto
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.policy import first_policy
from fleetfed.device import update
from fleetfed.device.incoming.receiver import DeviceReceiver
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round.events import CosignArrived, PlanArrived, PreparedUpdate, SignUpdate
from fleetfed.device.training.trainer import Trained
from fleetfed.models import zoo
from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust import certificates
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.bulletin import Bulletin
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.messages import Command, MemberState, Presence, Receipt
from fleetfed.shared.wire.selection import is_selected
from fleetfed.shared.wire.topics import DEVICE_BROADCASTS, MemberKind, SiteTopics, Verb

MODEL = "fedkeeper_cnn"
MODES: dict[str, dict[str, Any]] = {
    "plain": {"mode": "plain"},
    "masked": {"mode": "secure"},
    "private": {"mode": "secure", "privacy": {"noise_multiplier": 3.0}},
}
SITE = 1000
"""Devices per site by default: the default cohort cap."""
UNANSWERED = 40
"""Updates of one site without a receipt at a time."""
DELTAS = 32
"""Different deltas per round. Quantizing one for each device would take most of the benchmark's time."""
LOWEST_PRIORITY = ("nice", "-n", "19")
MAX_RATIO = 4.0
"""Limit of a round's processor time, as a multiple of its bare cryptography."""
MAX_MEGABYTES = 500.0
LARGE = 10_000
"""Participants from which the limit of processor time applies. Smaller rounds mostly pay for the model's step."""


@dataclasses.dataclass
class Cost:
    """What a round cost the coordinator and its workers.

    Attributes:
        seconds: processor time.
        megabytes: the sum of the processes' peaks of resident memory.
        cores: the most processor seconds in one second.
        wait: the longest time that a command took, in seconds.
        statuses: how often the operator asked.
        bare: processor seconds of one participant's bare cryptography.
    """

    participants: int = 0
    seconds: float = 0.0
    megabytes: float = 0.0
    cores: float = 0.0
    wait: float = 0.0
    statuses: int = 0
    bare: float = 0.0

    @property
    def milliseconds(self) -> float:
        return 1000 * self.seconds / max(self.participants, 1)

    @property
    def ratio(self) -> float:
        return self.milliseconds / (1000 * self.bare)

    @property
    def most_wait(self) -> float:
        """A command that takes longer than one site's cryptography may have waited behind a proposal."""
        return SITE * self.bare

    @property
    def within_limits(self) -> bool:
        if self.participants >= LARGE and not self.statuses and self.ratio > MAX_RATIO:
            return False
        return self.megabytes <= MAX_MEGABYTES and self.wait <= self.most_wait


def observe(config: OperatorConfig, coordinator: int, pipe: Connection) -> None:
    """The process of an operator. It measures from one message on the pipe to the next, and answers with a `Cost`.

    The first message is ``ask`` if it is to ask for statuses meanwhile.
    """
    used: dict[int, float] = {}

    def sample() -> tuple[float, float]:
        megabytes = 0.0
        for pid in (coordinator, *children(coordinator)):
            with contextlib.suppress(OSError):
                used[pid] = cpu_seconds(pid)
                megabytes += peak_megabytes(pid)
        return sum(used.values()), megabytes

    async def measure_round(*, asks: bool) -> Cost:
        async with ControlClient(config, timeout=600) as client:
            cost, before = Cost(), sample()[0]
            samples = [(time.monotonic(), before)]
            pipe.send("measuring")
            while not pipe.poll():
                if asks:
                    began = time.monotonic()
                    await client.request(Command.ROUND_STATUS)
                    cost.wait = max(cost.wait, time.monotonic() - began)
                    cost.statuses += 1
                await asyncio.sleep(0.1)
                (seconds, megabytes), now = sample(), time.monotonic()
                then, earlier = next((each for each in reversed(samples) if each[0] <= now - 1), (now - 1, before))
                samples.append((now, seconds))
                cost.cores = max(cost.cores, (seconds - earlier) / (now - then))
                cost.seconds, cost.megabytes = seconds - before, max(cost.megabytes, megabytes)
        pipe.recv()
        return cost

    while message := pipe.recv():
        pipe.send(asyncio.run(measure_round(asks=message == "ask")))


class Fleet(FleetProcesses):
    def command(self, name: str) -> tuple[str, ...]:
        return (*(() if name == layout.COORDINATOR_ID else LOWEST_PRIORITY), *super().command(name))

    async def start_site_broker(self, gateway: str, upstream: int) -> int:
        """Start a copy of the fleet's Mosquitto for a gateway's site, and move the site there. Return its port."""
        port, place = layout.free_port(), self.directory.role(gateway) / "broker"
        place.mkdir()
        text = (self.directory.role(layout.BROKER_ID) / "mosquitto.conf").read_text()
        (place / "mosquitto.conf").write_text(text.replace(f"listener {upstream} ", f"listener {port} "))
        command = (*LOWEST_PRIORITY, str(find_mosquitto()), "-c", str(place / "mosquitto.conf"))
        await self.supervisor.start(f"broker-{gateway}", command)
        path = self.directory.config(gateway)
        table = tomllib.loads(path.read_text())
        table["upstream"]["broker"], table["broker"] = table["broker"], table["broker"] | {"port": port}
        path.write_text(toml_text.dumps(table))
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                (await asyncio.open_connection(layout.LOOPBACK_HOST, port))[1].close()
                return port
            await asyncio.sleep(0.02)

    async def stop(self) -> None:
        await super().stop()
        await self.supervisor.stop()


class Updates:
    """Random updates for the latest plan, not yet masked."""

    def __init__(self, card: ModelCard) -> None:
        self._card, self._rng = card, np.random.default_rng()
        self._round, self._prepared = 0, list[PreparedUpdate]()

    def draw(self, signed: SignedPlan) -> PreparedUpdate:
        if self._round != signed.plan.round:
            self._round, self._prepared = signed.plan.round, [self._prepare(signed) for _ in range(DELTAS)]
        chosen = self._prepared[self._rng.integers(DELTAS)]
        # Masks are added in place.
        return dataclasses.replace(chosen, body=copy.copy(chosen.body))

    def _prepare(self, signed: SignedPlan) -> PreparedUpdate:
        delta = self._rng.normal(0, 1e-3, self._card.parameters).astype(np.float32)
        trained = Trained(delta=delta, examples=100, seen=100, steps=1, training_loss=1.0)
        return update.prepare(trained, signed, self._card, rng=self._rng)


class Site:
    """The synthetic devices of one site.

    Attributes:
        counts: of the current round: devices that ``trained``, receipts by reason, and bytes of ``broadcasts``
            and of ``updates``.
    """

    def __init__(
        self, name: str, devices: int, keyring: Keyring, directory: layout.FleetDirectory, serials: Iterator[int]
    ):
        identity = Identity.load(directory.keys / "identities" / layout.WATCHER_ID)
        self.topics = SiteTopics(identity.certificate.fleet, name)
        self.signers = [self._signer(f"{name}-{number:05}", next(serials), keyring) for number in range(devices)]
        self.counts = Counter[str]()
        self._unanswered: set[bytes] = set()
        self._plan: SignedPlan | None = None
        self._cosigns: dict[bytes, bytes] = {}
        verifier = identity.verifier()
        trust = TrustStore(directory.path / f"trust-{name}.bin", identity, verifier)

        def take(bundle: bytes) -> None:
            trust.apply_bundle(bundle, now=unix_ms())

        self._receiver = DeviceReceiver(
            verifier, self.signers[0].certificate, on_revocations=lambda _: None, on_trust_bundle=take
        )

    def _signer(self, name: str, serial: int, keyring: Keyring) -> Signer:
        key, now = SigningKey.generate(), unix_ms()
        certificate = certificates.Certificate(
            serial=serial,
            role=certificates.Role.DEVICE,
            fleet=self.topics.fleet,
            id=name,
            site=self.topics.site,
            not_before=now,
            not_after=now + 86_400_000,
            public_key=key.public,
        )
        issued = certificates.issue(certificate, keyring._authority)
        return Signer(key, certificate, issued, sequence=itertools.count(1).__next__, randomness=os.urandom)

    def hear(self, topic: str, payload: bytes) -> None:
        """Take a broadcast, or a receipt for any device."""
        what = topic.split("/")[4]
        if topic.endswith("/receipt"):
            # A receipt may arrive twice, or answer a presence.
            if (receipt := decode_message(Receipt, payload)[0]).message_id in self._unanswered:
                self._unanswered.remove(receipt.message_id)
                self.counts[receipt.reason or "accepted"] += 1
        elif what in DEVICE_BROADCASTS:
            patch = Bulletin.decode(payload).patch if what == "bulletin" else b""
            self.counts["broadcasts"] += len(payload) - len(patch)
        if what in ("trust", "plan", "cosign"):
            match self._receiver.receive(topic, payload, unix_ms()):
                case PlanArrived() as arrived:
                    self._plan = arrived.plan
                case CosignArrived() as cosign:
                    self._cosigns[cosign.plan] = cosign.seal_key

    async def join(self, line: Line) -> None:
        presence = codec.encode(Presence(state=MemberState.READY, session=1))
        before = line.acknowledged
        for signer in self.signers:
            line.publish(self._topic(signer, Verb.STATE), presence, retain=True)
        await line.confirmed(before + len(self.signers))

    async def answer(self, line: Line, number: int, updates: Updates) -> None:
        """Send an update for each device that the round invites."""
        while not (  # noqa: ASYNC110 - a protocol's callback takes the plan
            (signed := self._plan)
            and signed.plan.round == number
            and (signed.plan.secure is None or signed.hash in self._cosigns)
        ):
            await asyncio.sleep(0.02)
        for signer in self.signers:
            if not is_selected(signed.hash, signer.certificate.id, signed.plan.eligibility.fraction):
                continue
            order = SignUpdate(signed, updates.draw(signed), self._cosigns.get(signed.hash, b""))
            message = update.sign(order, signer=signer, now=unix_ms(), hedge=lambda: bytes(32))
            self._unanswered.add(message.id)
            for frame in split(message.id, message.encode()):
                line.publish(self._topic(signer, Verb.UPDATE), frame)
            self.counts.update(trained=1, updates=len(message.body))
            await self._receipts_but(UNANSWERED)
        await self._receipts_but(0)

    async def _receipts_but(self, count: int) -> None:
        await asyncio.sleep(0)
        while len(self._unanswered) > count:  # noqa: ASYNC110 - a protocol's callback counts them
            await asyncio.sleep(0.02)

    def _topic(self, signer: Signer, verb: Verb) -> str:
        return self.topics.up(MemberKind.DEVICE, signer.certificate.id, verb)


async def keep_alive(lines: list[Line]) -> None:
    while True:
        await asyncio.sleep(15)
        for line in lines:
            line.ping()


async def run_rounds(fleet: FleetProcesses, port: int, sites: dict[Site, Line], rounds: int) -> tuple[bool, Cost]:
    """Print each round. Return whether all kept their limits, and the last cost without statuses."""
    updates, passed = Updates(zoo.load_card(MODEL)), True
    devices, spawn = sum(len(site.signers) for site in sites), multiprocessing.get_context("spawn")
    observer, theirs = spawn.Pipe()
    watched = fleet.operator(layout.OPERATOR_ID, port), fleet.supervisor.pid(layout.COORDINATOR_ID), theirs
    spawn.Process(target=observe, args=watched, daemon=True).start()
    theirs.close()

    async def tell_observer(message: str) -> Any:
        observer.send(message)
        return await asyncio.to_thread(observer.recv)

    async with ControlClient(fleet.operator(layout.OPERATOR_ID, port), timeout=600) as client:
        for site, line in sites.items():
            await site.join(line)
        while (await client.request(Command.FLEET_LIST, {"limit": 1}))["devices"] < devices:  # noqa: ASYNC110
            await asyncio.sleep(1)
        for number in range(1, rounds + 2):
            for site in sites:
                site.counts.clear()
            await tell_observer("ask" if number > rounds else "watch")
            began = time.monotonic()
            await client.request(Command.ROUND_START)
            await asyncio.gather(*(site.answer(line, number, updates) for site, line in sites.items()))
            async for status in client.watch():
                if status.history and status.history[-1]["round"] == number:
                    break
            row = status.history[-1]
            seconds, counted = time.monotonic() - began, row["contributors"]
            # The gateways relay the round's end and its results a moment later.
            await asyncio.sleep(2)
            cost = dataclasses.replace(await tell_observer("stop"), participants=counted)
            counts = sum((site.counts for site in sites), Counter[str]())
            update_bytes = counts["updates"] // counts["trained"]
            cost.bare = await asyncio.to_thread(bare_cryptography.seconds_per_participant, update_bytes)
            passed &= counts["accepted"] == counted and cost.within_limits
            if number > rounds:
                print(
                    f"  round {number}, with {cost.statuses} statuses: {cost.seconds:.1f} s of processor, "
                    f"{cost.megabytes:.0f} MB, {counts['accepted'] - counted} not counted; the longest wait was "
                    f"{cost.wait:.3f} s (limit {cost.most_wait:.3f}, the bare cryptography of {SITE} participants)",
                    flush=True,
                )
                continue
            last_cost = cost
            print(
                f"  round {number}: {row['outcome']} in {seconds:.0f} s, {counts['trained']} trained, "
                f"{counts['accepted']} accepted, {counts['accepted'] - counted} of them not counted (limit 0), "
                f"{counts['cohort_full']} without room, {counts['late']} after the quorum\n"
                f"    per device: an update of {update_bytes} bytes, "
                f"{max(site.counts['broadcasts'] for site in sites)} bytes of broadcasts\n"
                f"    coordinator and workers: {cost.seconds:.1f} s of processor, {cost.milliseconds:.2f} ms per "
                f"participant, {cost.megabytes:.0f} MB (limit {MAX_MEGABYTES:g}), "
                f"up to {cost.cores:.1f} of {os.cpu_count()} cores\n"
                f"    bare cryptography of a masked round: {1000 * cost.bare:.3f} ms per participant; "
                f"this round took {cost.ratio:.2f} times that (limit {MAX_RATIO:g} from {LARGE} participants)",
                flush=True,
            )
    observer.send(False)
    return passed, last_cost


async def measure(options: argparse.Namespace, mode: str, devices: int, root: Path) -> tuple[bool, Cost]:
    gateways = options.sites or math.ceil(devices / SITE)
    print(f"{devices} devices at {gateways} sites, {options.tiers} tiers, {mode} rounds", flush=True)
    tree = topology.build_topology(devices=gateways, gateways=gateways, tiers=options.tiers)
    tree = dataclasses.replace(tree, devices=())
    directory = layout.FleetDirectory(root)
    directory.prepare()
    keyring = layout.make_keys(directory, tree, now=unix_ms(), policy=first_policy(allow_plain=mode == "plain"))
    serials = itertools.count(10**6)
    leaves = {gateway.site: gateway.id for gateway in tree.gateways if gateway.level == 0}
    sites = {name: Site(name, devices // len(leaves), keyring, directory, serials) for name in leaves}

    def hear(topic: str, payload: memoryview) -> None:
        if site := sites.get(topic.split("/")[2]):
            site.hear(topic, bytes(payload))

    fleet, render = Fleet(directory, tree, broker="mosquitto"), vars(layout)["render_acl"]
    async with stop_on_exit(fleet):
        # One connection speaks for all devices of a broker.
        everything = f"\nuser {layout.WATCHER_ID}\ntopic readwrite #\n"
        with mock.patch.object(layout, "render_acl", lambda inventory: render(inventory, exact=True) + everything):
            port = await fleet.start_broker(keyring)
        model = directory.path / "model.tflite"
        built = zoo.load(MODEL)
        model.write_bytes(built.data)
        model.with_suffix(".card").write_bytes(built.card.encode())
        rounds, tables = {"rounds": 1, **MODES[mode]}, {"autostart": False}
        settings = layout.Settings(model=model, validation=None, data={}, rounds=rounds, tables=tables)
        layout.write_roles(directory, tree, settings, port=port)
        ports = {
            sites[name]: await fleet.start_site_broker(gateway, port) if options.site_brokers else port
            for name, gateway in leaves.items()
        }
        await fleet.start_roles()
        filters = ["ff1/+/+/b/#", "ff1/+/+/d/+/dn/#"]
        lines = {
            each: Line(layout.WATCHER_ID, filters, hear, receive_maximum=1000, window=16) for each in {*ports.values()}
        }
        for each, line in lines.items():
            await line.connect(each, directory.keys / "identities" / layout.WATCHER_ID)
        pinging = asyncio.create_task(keep_alive([*lines.values()]))
        try:
            return await run_rounds(fleet, port, {site: lines[each] for site, each in ports.items()}, options.rounds)
        finally:
            pinging.cancel()
            for line in lines.values():
                line.close()
            directory.release()


def plot(costs: dict[str, list[Cost]], path: Path) -> None:
    """Draw the last round of each fleet against the limits."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 3.2), layout="constrained")
    largest = max(itertools.chain(*costs.values()), key=lambda cost: cost.participants)
    most = largest.participants
    panels = (
        ("seconds", "CPU time per round (s)", (0, most * MAX_RATIO * largest.bare)),
        ("megabytes", "Peak memory (MB)", (MAX_MEGABYTES,) * 2),
        ("wait", "Longest command (s)", (largest.most_wait,) * 2),
    )
    for axes, (name, title, limit) in zip(figure.subplots(1, 3), panels, strict=True):
        for mode, each in costs.items():
            axes.plot([cost.participants for cost in each], [getattr(cost, name) for cost in each], "o-", label=mode)
        axes.plot((0, most), limit, "--", color="gray", label="limit")
        axes.set(title=title, xlabel="Participants", ylim=(0, None))
    figure.axes[0].legend()
    figure.savefig(path, dpi=100)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, nargs="+", default=[1200], help="one fleet for each; default: 1200")
    parser.add_argument("--sites", type=int, help=f"default: one per {SITE} devices")
    for name, default in {"tiers": 1, "rounds": 2}.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    parser.add_argument("--mode", choices=MODES, action="append", help="default: all")
    parser.add_argument("--site-brokers", action="store_true", help="give each site its own Mosquitto")
    parser.add_argument("--dir", type=Path, help="keep the fleets and their logs here")
    parser.add_argument("--plot", type=Path, help="draw the costs into this PNG file")
    options = parser.parse_args()
    passed, costs = True, dict[str, list[Cost]]()
    for mode, devices in itertools.product(options.mode or MODES, options.devices):
        with tempfile.TemporaryDirectory() as temporary:
            root = (options.dir or Path(temporary)) / f"{mode}-{devices}"
            kept, cost = asyncio.run(measure(options, mode, devices, root))
        passed &= kept
        costs[mode] = sorted([*costs.get(mode, []), cost], key=lambda each: each.participants)
    if options.plot:
        plot(costs, options.plot)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
