"""What a time for training gains in a fleet of very unequal devices, on a virtual clock.

200 devices at 4 sites hold 120 digits each (MNIST at 8x8 pixels), in uneven mixes; only the slowest fifth has 8 and 9.
The whole work is 20 batches. A batch takes the median device 3 s and the slowest 60 s. A round selects 30 % of the
devices, and 8 % of these never answer.

FleetFed's own code makes plans, selects devices, sets the training time, scales and quantizes updates, closes each
site's round, adds, steps and releases. The script supplies the clock and a small net in numpy; nothing is signed or
sent. The coordinator judges versions by 1,000 of MNIST's test images, and the tables use the other 9,000.

It does not use `fleetfed.simulate`, which does not model when a site closes its round.

    python bench/unequal_fleet.py mnist.npz
"""

from __future__ import annotations

import hashlib
import math
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import NormalDist
from typing import Final

import mnist
import numpy as np
from numpy.typing import NDArray
from releases import used

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, ReleaseConfig, RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import History, Origin, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.clips import first_clips
from fleetfed.cloud_coordinator.coordinator.training.plan import default_training_time, make_plan
from fleetfed.cloud_coordinator.coordinator.training.step import ServerState, ring_of, scheme_for, take_step
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.training.trainer import Floats, Trained, TrainingTask
from fleetfed.device.training.weighting import weigh
from fleetfed.device.update import prepare
from fleetfed.gateway.events import UpdateArrived, UpdatePayload
from fleetfed.gateway.round_state import GatewayContext, RoundMachine
from fleetfed.gateway.saved_round import RoundState, SavedRound
from fleetfed.models.builder.tensors import build_from_tensors
from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum
from fleetfed.shared.aggregate.body import decode_body
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.model.tensors import read_tensors
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.node.attendance import Attendance
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.envelope import MessageId, digest
from fleetfed.shared.wire.messages import Mode, Plan, Training
from fleetfed.shared.wire.selection import is_selected
from fleetfed.shared.wire.topics import MemberKind

DEVICES, SITES, EXAMPLES, BATCH, HIDDEN, VALIDATION = 200, 4, 120, 16, 48, 1000
HOUR: Final = 3_600_000
SILENT: Final = 0.08
START: Final = 6.0
"""Seconds from a plan to a device's first batch."""
PAUSE: Final = 5_000
"""Milliseconds from the close of the last site to the next plan."""
CONFIG: Final = CoordinatorConfig(identity=Path(), state=Path(), broker=Endpoint(host="localhost"))
ROUNDS: Final = RoundConfig(mode=Mode.PLAIN, fraction=0.3, training=Training(epochs=3, max_steps=20, learning_rate=0.2))

Examples = tuple[Floats, NDArray[np.int64]]


class ClosesAtQuorum(RoundMachine):
    """The baseline: a site closes as soon as its quorum has answered. No setting does that."""

    def _wait_for_slow(self) -> int:
        return 0


ARMS: Final[dict[str, tuple[RoundConfig, type[RoundMachine]]]] = {
    "whole work, close at the quorum": (replace(ROUNDS, time_budget_factor=0), ClosesAtQuorum),
    "default": (ROUNDS, RoundMachine),
    "--seconds 90": (replace(ROUNDS, training=replace(ROUNDS.training, seconds=90)), RoundMachine),
    "quorum_overdue = 1": (replace(ROUNDS, quorum_overdue=1.0), RoundMachine),
}

# --- Devices ----------------------------------------------------------------------------------------------------------


def forward(net: Mapping[str, Floats], x: Floats) -> tuple[Floats, Floats]:
    hidden = np.maximum(x @ net["w1"] + net["b1"], 0)
    return hidden, hidden @ net["w2"] + net["b2"]


def gradients(net: Mapping[str, Floats], x: Floats, y: NDArray[np.int64]) -> dict[str, Floats]:
    hidden, scores = forward(net, x)
    error = np.exp(scores - scores.max(axis=1, keepdims=True))
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(y)), y] -= 1
    error /= len(y)
    back = (error @ net["w2"].T) * (hidden > 0)
    return {"w1": x.T @ back, "b1": back.sum(axis=0), "w2": hidden.T @ error, "b2": error.sum(axis=0)}


@dataclass(frozen=True)
class Work:
    """A device's part in one round.

    Attributes:
        ends: when each batch ends, unless the site closes before; in milliseconds.
        body: of the update, which arrives after the last batch; empty if the device falls silent.
    """

    device: str
    ends: list[int]
    body: bytes


@dataclass(frozen=True)
class Device:
    name: str
    examples: Examples
    batch_seconds: float

    def work(self, signed: SignedPlan, card: ModelCard, model: Path) -> Work:
        """Do what `make_update` does, on the virtual clock."""
        plan, rng = signed.plan, np.random.default_rng(list(digest(signed.hash + self.name.encode())))
        silent, pace = rng.random() < SILENT, rng.lognormal(0, 0.15)
        ends = pace * (START + self.batch_seconds * np.arange(1, plan.training.max_steps + 1))
        clock, until = iter(ends), plan.training.seconds or math.inf
        task = TrainingTask(
            training=plan.training,
            eligibility=plan.eligibility,
            card=card,
            model=model,
            rng=rng,
            cancelled=lambda: False,
            time_is_up=lambda needed: next(clock) + needed >= until,
        )
        trained = self.train(task)
        times = [plan.opened + round(1000 * each) for each in ends[: trained.steps]]
        if silent:
            return Work(self.name, times[: len(times) // 2], b"")
        trained = weigh(trained, plan, plan.training, card)
        return Work(self.name, times, bytes(prepare(trained, signed, card, rng=rng, residual=None).body))

    def train(self, task: TrainingTask) -> Trained:
        """Train with momentum, and ask for the time after each batch as `TfliteTrainer` does."""
        (x, y), net, training = self.examples, task.tensors(), task.training
        order = np.concatenate([task.rng.permutation(EXAMPLES) for _ in range(training.epochs)])
        speed, steps = {name: np.zeros_like(value) for name, value in net.items()}, 0
        while steps < training.max_steps and not (steps and task.time_is_up(0)):
            batch = order[steps * BATCH :][:BATCH]
            for name, gradient in gradients(net, x[batch], y[batch]).items():
                speed[name] *= training.momentum
                speed[name] -= training.learning_rate * gradient
                net[name] += speed[name]
            steps += 1
        return Trained.from_tensors(
            task, net, examples=EXAMPLES, training_loss=0.0, steps=steps, planned=training.max_steps
        )


def make_devices(examples: Examples, rng: np.random.Generator) -> Iterator[Device]:
    x, y = examples
    pools = [list(rng.permutation(np.flatnonzero(y == digit))) for digit in range(10)]
    for rank in rng.permutation(DEVICES):
        # Speeds are quantiles, so that every seed has the same spread.
        slowness = min(max(math.exp(1.15 * NormalDist().inv_cdf((rank + 0.5) / DEVICES)), 0.25), 20)
        rare = 0.3 if rank >= 0.8 * DEVICES else 0.0
        counts = rng.multinomial(EXAMPLES, [*(1 - 2 * rare) * rng.dirichlet(np.full(8, 0.5)), rare, rare])
        own = [pool.pop() for pool, count in zip(pools, counts, strict=True) for _ in range(count)]
        yield Device(f"d-{rank}", (x[own], y[own]), 3.0 * slowness)


# --- Gateways ---------------------------------------------------------------------------------------------------------


class Site:
    """A gateway with its devices.

    Attributes:
        closed: when its last round closed.
        batches: that its devices have trained, also in vain.
        late: updates that were not done when their round closed.
    """

    def __init__(self, devices: Sequence[Device], machine: type[RoundMachine]) -> None:
        self._devices, self._machine = devices, machine
        self._attendance = {kind: Attendance() for kind in MemberKind}
        self.closed = self.batches = self.late = 0

    def run_round(self, signed: SignedPlan, card: ModelCard, model: Path) -> list[Work]:
        """Return the work that the gateway accepts."""
        plan, now = signed.plan, signed.plan.opened
        machine = self._machine(
            SavedRound(plan=plan, hash=signed.hash),
            ring_of(plan, card),
            GatewayContext(gateway="g", direct=True, settled=0),
            devices=[each.name for each in self._devices],
            gateways=(),
            attendance=self._attendance,
            now=now,
        )
        invited = (each for each in self._devices if is_selected(signed.hash, each.name, plan.eligibility.fraction))
        works = [each.work(signed, card, model) for each in invited]
        coming = sorted((each for each in works if each.body), key=lambda each: each.ends[-1])
        while machine.state is RoundState.OPEN:
            due = machine.next_deadline()
            assert due is not None
            if coming and coming[0].ends[-1] < due:
                now = coming[0].ends[-1]
                machine.handle(arrival(coming.pop(0), signed), now)
            else:
                now = max(now, due)
                machine.handle(TimerFired(), now)
        self.closed = now
        self.batches += sum(end <= now for each in works for end in each.ends)
        self.late += len(coming)
        return [each for each in works if each.device in machine.record.accepted]


def arrival(work: Work, signed: SignedPlan) -> UpdateArrived:
    header = digest(work.device.encode())
    return UpdateArrived(
        plan=signed.hash,
        member=work.device,
        message_id=MessageId(header[:16]),
        header=header,
        serial=1,
        size=len(work.body),
        payload=UpdatePayload(b"", work.body, None),
    )


def add(works: Sequence[Work], plan: Plan, card: ModelCard) -> PartialSum:
    scheme = scheme_for(plan, card)
    total, words = Accumulator(scheme.ring, capacity=plan.quorum.cohort_cap), scheme.ring.meta.words
    for each in works:
        total.accumulate(*decode_body(each.body, dimension=plan.dimension, limit=scheme.grid.limit, meta_words=words))
    return total.report()


# --- The coordinator --------------------------------------------------------------------------------------------------


def first_version(rng: np.random.Generator) -> tuple[bytes, ModelCard, VersionRecord]:
    net = {
        "w1": rng.normal(0, math.sqrt(2 / 64), (64, HIDDEN)),
        "b1": np.zeros(HIDDEN),
        "w2": rng.normal(0, math.sqrt(1 / HIDDEN), (HIDDEN, 10)),
        "b2": np.zeros(10),
    }
    file, card = build_from_tensors(net, name="net", classes=10)
    ref = make_publishable(card.encode()).ref
    record = VersionRecord(
        version=1,
        parent=0,
        origin=Origin.PUBLISHED,
        name=card.name,
        sha256=hashlib.sha256(file).digest(),
        size=len(file),
        file=None,
        card=ref.digest,
        card_ref=ref,
        created=0,
        clips=first_clips(read_weights(file, card.table), [slot.size for slot in card.tensors], CONFIG.clips),
    )
    return file, card, record


def run_rounds(
    settings: RoundConfig, sites: Sequence[Site], rng: np.random.Generator, model: Path
) -> Iterator[tuple[VersionRecord, dict[str, Floats]]]:
    """Yield each version of the first three hours with its weights."""
    file, card, base = first_version(rng)
    state, seconds = ServerState(), 0.0
    while base.created <= 3 * HOUR:
        yield base, read_tensors(file, card)
        model.write_bytes(file)
        plan = make_plan(
            settings,
            number=base.version,
            base=base,
            card=card,
            history=History(since=1, rounds=base.version - 1),
            tiers=1,
            now=base.created,
            nonce=rng.bytes(16),
            seconds=seconds,
        )
        # With the nonce alone in the hash, the same devices are selected and silent in every arm.
        signed = SignedPlan(plan, digest(plan.nonce))
        works = [work for site in sites for work in site.run_round(signed, card, model)]
        total = add(works, plan, card)
        step = take_step(total, plan=plan, base=file, card=card, state=state, clips=base.clips, config=CONFIG)
        file, state, now = bytes(step.patched.file), step.state, max(site.closed for site in sites) + PAUSE
        base = replace(base, version=base.version + 1, sha256=step.patched.target_sha256, clips=step.clips, created=now)
        if settings.time_budget_factor and not settings.training.seconds:
            seconds = default_training_time(settings, [work.ends[-1] - plan.opened for work in works])


# --- The tables -------------------------------------------------------------------------------------------------------


def measure(arm: str, seed: int, training: Examples, test: Examples) -> dict[str, float]:
    """Run an arm, and return its figures by the headers of their columns."""
    (settings, machine), rng, (x, y) = ARMS[arm], np.random.default_rng(seed), test
    devices = list(make_devices(training, rng))
    sites = [Site(devices[number::SITES], machine) for number in range(SITES)]
    validation = rng.permutation(len(y)) < VALIDATION
    versions, rows = [], []
    with tempfile.TemporaryDirectory(prefix="fleetfed-unequal-") as directory:
        for version, net in run_rounds(settings, sites, rng, Path(directory) / "model"):
            right = forward(net, x)[1].argmax(axis=1) == y
            versions.append(replace(version, metrics={"accuracy": float(right[validation].mean())}))
            scores = 100 * right[~validation].mean(), 100 * right[~validation & (y >= 8)].mean()
            counts = sum(site.batches for site in sites), sum(site.late for site in sites)
            rows.append((version.created / HOUR, *scores, *counts))
    hours, accuracy, rare, batches, late = np.array(rows).T
    latest, released = accuracy[hours > 1], accuracy[used(versions, ReleaseConfig())][hours > 1]
    best = np.maximum.accumulate(accuracy)[hours > 1]
    return {
        "rounds": len(versions) - 1,
        "at deadline": (3600 * np.diff(hours) > settings.deadline).sum(),
        "all digits": accuracy[hours > 2].mean(),
        "8 and 9": rare[hours > 2].mean(),
        "batches": batches[-1],
        "late updates": late[-1],
        "latest: mean": latest.mean(),
        "latest: worst": latest.min(),
        "released: mean": released.mean(),
        "released: worst": released.min(),
        "best so far: mean": best.mean(),
        "best so far: worst": best.min(),
    }


def load(path: Path, part: str) -> Examples:
    data = mnist.load(path, part, small=True)
    return data.x.reshape(-1, 64), data.y.astype(np.int64)


def print_row(name: str, runs: Sequence[Mapping[str, float]]) -> None:
    cells = (f"{np.mean([run[header] for run in runs]):{len(header) + 1}.1f}" for header in runs[0])
    print(f"{name:<32}", *cells, flush=True)


def main() -> int:
    parser = mnist.parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=range(26, 36), help="each takes about a minute")
    options = parser.parse_args()
    training, test = load(options.mnist, "train"), load(options.mnist, "test")
    print("Accuracy in %: of the versions of the third hour; latest and released: after the first hour.")
    for arm in ARMS:
        runs = [measure(arm, seed, training, test) for seed in options.seeds]
        print(f"\n{arm:<32}", *runs[0], sep="  ")
        for seed, run in zip(options.seeds, runs, strict=True):
            print_row(f"  seed {seed}", [run])
        print_row("  mean", runs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
