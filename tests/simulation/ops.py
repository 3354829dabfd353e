"""What may happen to a fleet, as a list that can be typed by hand, and as Hypothesis generates and shrinks it.

Example::

    [StartRound(), DeliverAll(), DeviceTrains(1), Deliver(3), CrashGateway(1), Restart("g-1"), DeliverAll()]

Where an operation names somebody who is in no state for it (a crashed device trains, say), nothing happens.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from itertools import chain

from hypothesis import strategies as st

from tests.simulation.setting import PLAIN, Setting


class Choice(Enum):
    """A value that is printed as it is typed, so that a failure can be copied into a test."""

    __repr__ = Enum.__str__


class After(Choice):
    """Where in its work a process dies."""

    NOTHING = "now"
    """With its unsent messages, and with what it was about to write."""
    WRITE = "write"
    """After the next write that waits is on disk, before anything that follows from it."""


@dataclass(frozen=True)
class AdvanceTime:
    """Time passes; timers fire, messages stay on their way."""

    milliseconds: int


@dataclass(frozen=True)
class StartRound:
    """The operator wants ``rounds`` more versions."""

    rounds: int = 1


@dataclass(frozen=True)
class AbortRound:
    """The operator ends the open round."""


@dataclass(frozen=True)
class DeviceTrains:
    """A device ends the training that it began."""

    device: int


@dataclass(frozen=True)
class Deliver:
    """``count`` things happen of those that wait: a message, a connection, a write; ``seed`` chooses which."""

    count: int
    seed: int = 0


@dataclass(frozen=True)
class DeliverAll:
    """All that waits happens, and what follows from it, in an order that ``seed`` chooses."""

    seed: int = 0


@dataclass(frozen=True)
class DropConnection:
    """A member's connections break; what it had not confirmed comes again, what it had not sent is lost."""

    member: str


@dataclass(frozen=True)
class CrashDevice:
    """A device dies, at once or at a later step of its disk; ``lossy`` loses names that were not synced."""

    device: int
    step: int = 0
    lossy: bool = False


@dataclass(frozen=True)
class CrashGateway:
    """A gateway dies."""

    gateway: int
    after: After = After.NOTHING


@dataclass(frozen=True)
class CrashCoordinator:
    """The coordinator dies."""

    after: After = After.NOTHING


@dataclass(frozen=True)
class Restart:
    """Whoever is dead or asleep starts on the disk as it is."""

    member: str


@dataclass(frozen=True)
class BrokerCrash:
    """A broker dies and is back at once; ``lose``: without what it kept."""

    broker: int
    lose: bool = False


class Forgets(Choice):
    """What a broker that was away has forgotten."""

    NOTHING = "nothing"
    SECONDS = "seconds"
    """What came in the last seconds, and what it had queued; its clients find their sessions all the same."""
    SINCE_SAVE = "since save"
    """The same, but for all that came after `BrokerSaves`. Older retained messages return."""
    EVERYTHING = "everything"


@dataclass(frozen=True)
class BrokerSaves:
    """A broker writes its retained messages to disk."""

    broker: int


@dataclass(frozen=True)
class LoseConnack:
    """A member's next connection to a broker breaks before its CONNACK. The one after it finds a session."""

    member: str
    broker: int


@dataclass(frozen=True)
class BrokerStops:
    """A broker dies and stays away until `BrokerStarts` or `Heal`."""

    broker: int
    forgets: Forgets = Forgets.NOTHING


@dataclass(frozen=True)
class BrokerStarts:
    """A broker that was away is back."""

    broker: int


@dataclass(frozen=True)
class Duplicate:
    """A member gets the last message of one of its topics once more."""

    member: str
    which: int = 0


@dataclass(frozen=True)
class ReplayOld:
    """A message from the past arrives again at everybody who listens on its topic."""

    which: int


@dataclass(frozen=True)
class Corrupt:
    """A message from the past arrives again with one byte changed."""

    which: int
    byte: int
    flip: int = 1


@dataclass(frozen=True)
class SleepDevice:
    """A device stops in good order."""

    device: int


@dataclass(frozen=True)
class WakeDevice:
    """A device that sleeps starts again."""

    device: int


@dataclass(frozen=True)
class PartitionSite:
    """A gateway cannot reach the tier above."""

    gateway: int


@dataclass(frozen=True)
class LoseReveals:
    """A gateway's reveals do not reach the tier above until `Heal`. An eavesdropper still hears them."""

    gateway: int


@dataclass(frozen=True)
class Heal:
    """Every link and every broker works again, for every member."""


@dataclass(frozen=True)
class RevokeDevice:
    """The authority revokes a device; the coordinator is told."""

    device: int


@dataclass(frozen=True)
class ChangePolicy:
    """The owners sign the next version of the policy; the coordinator is told."""


@dataclass(frozen=True)
class Promote:
    """The operator releases a version."""

    version: int


@dataclass(frozen=True)
class RollBack:
    """The operator returns to the previous release."""


@dataclass(frozen=True)
class LockOut:
    """A device's broker restarts, and refuses the device from then on."""

    device: int


@dataclass(frozen=True)
class EndLockouts:
    """The brokers learn from the hub that nobody is locked out any more."""


@dataclass(frozen=True)
class Unlist:
    """A member connects again to brokers whose access lists lack it, as a new member does."""

    member: str


@dataclass(frozen=True)
class ListEverybody:
    """The brokers load lists with all members, and tell nobody."""


Op = (
    AdvanceTime
    | StartRound
    | AbortRound
    | DeviceTrains
    | Deliver
    | DeliverAll
    | DropConnection
    | CrashDevice
    | CrashGateway
    | CrashCoordinator
    | Restart
    | BrokerCrash
    | BrokerSaves
    | LoseConnack
    | BrokerStops
    | BrokerStarts
    | Duplicate
    | ReplayOld
    | Corrupt
    | SleepDevice
    | WakeDevice
    | PartitionSite
    | LoseReveals
    | Heal
    | RevokeDevice
    | ChangePolicy
    | Promote
    | RollBack
    | LockOut
    | EndLockouts
    | Unlist
    | ListEverybody
)


def operations(setting: Setting = PLAIN) -> st.SearchStrategy[list[Op]]:
    """What may happen to such a fleet.

    Half of what happens is the fleet's own work, and a third of the runs begin where updates are on their way: else
    hardly a round would come far enough for a fault to matter.
    """
    devices = st.integers(1, setting.size)
    gateways = st.integers(1, len(setting.gateways))
    members = st.sampled_from(["c-main", *setting.gateways, *setting.devices])
    seeds = st.integers(0, 1000)
    messages = st.integers(0, 10_000)
    crashes = [
        st.builds(CrashGateway, gateways, st.sampled_from(After)),
        st.builds(CrashCoordinator, st.sampled_from(After)),
    ]
    progress = st.one_of(
        st.builds(Deliver, st.integers(1, 12), seeds),
        st.builds(DeliverAll, seeds),
        st.builds(DeviceTrains, devices),
    )
    decisions = st.one_of(
        st.builds(ChangePolicy),
        st.builds(Promote, st.integers(1, 3)),
        st.builds(RollBack),
        st.builds(RevokeDevice, devices),
    )
    exclusions: list[st.SearchStrategy[Op]] = [st.builds(LockOut, devices)]
    # An MQTT 3.1.1 client cannot see that it is not listed, which is a documented limit.
    if setting.mqtt5:
        exclusions.append(st.builds(Unlist, members))
    returns = st.sampled_from([EndLockouts(), ListEverybody()])
    faults = st.one_of(
        st.builds(AdvanceTime, st.sampled_from([10, 1_000, 5_000, 30_000, 61_000, 121_000])),
        st.builds(AbortRound),
        st.builds(StartRound, st.integers(1, 2)),
        st.builds(DropConnection, members),
        st.builds(CrashDevice, devices, st.integers(0, 40), st.booleans()),
        *crashes,
        st.builds(Restart, members),
        st.builds(BrokerCrash, st.integers(0, 1), st.booleans()),
        st.builds(BrokerStops, st.integers(0, 1), st.sampled_from(Forgets)),
        st.builds(BrokerSaves, st.integers(0, 1)),
        st.builds(LoseConnack, members, st.integers(0, 1)),
        st.builds(BrokerStarts, st.integers(0, 1)),
        st.builds(Duplicate, members, st.integers(0, 20)),
        st.builds(ReplayOld, messages),
        st.builds(Corrupt, messages, st.integers(0, 2000), st.integers(1, 255)),
        st.builds(SleepDevice, devices),
        st.builds(WakeDevice, devices),
        st.builds(PartitionSite, gateways),
        st.builds(LoseReveals, gateways),
        st.builds(Heal),
        decisions,
        *exclusions,
        returns,
    )
    deaths = st.one_of(
        *crashes,
        st.builds(CrashDevice, devices, st.integers(0, 10), st.booleans()),
        st.builds(DropConnection, members),
        st.builds(RevokeDevice, devices),
        st.builds(Restart, members),
    )
    small_steps = st.one_of(
        st.builds(Deliver, st.integers(1, 15), seeds),
        st.builds(DeviceTrains, devices),
        st.builds(Deliver, st.integers(1, 5), seeds),
        deaths,
    )
    on_their_way = [DeliverAll(), *all_train(setting)]
    # A member misses a decision, and its rights return at some step of its next connection.
    absences = st.builds(
        lambda exclusion, decision, steps, back: [exclusion, decision, *steps, back],
        st.one_of(exclusions),
        decisions,
        st.lists(progress, max_size=4),
        returns,
    )
    return st.one_of(
        st.lists(absences, min_size=1, max_size=3).map(lambda each: [*on_their_way, DeliverAll(), *chain(*each)]),
        st.lists(st.one_of(progress, faults), max_size=40),
        st.lists(small_steps, min_size=3, max_size=25).map(lambda steps: [*on_their_way, *steps]),
    )


def child_failures(setting: Setting) -> st.SearchStrategy[list[Op]]:
    """Rounds in which the sums of child gateways are lost, and servers crash while the parents wait and reveal."""
    gateways = st.integers(1, len(setting.gateways))
    children = st.sampled_from([2, 4, 5])
    seeds = st.integers(0, 1000)
    after = st.sampled_from(After)
    trouble = st.one_of(
        st.builds(lambda number, when: [CrashGateway(number, when), Restart(f"g-{number}")], gateways, after),
        st.builds(lambda when: [CrashCoordinator(when), Restart("c-main")], after),
        st.tuples(st.builds(CrashGateway, children, after)),
        st.tuples(st.builds(PartitionSite, gateways)),
        st.tuples(st.builds(ReplayOld, st.integers(0, 10_000))),
        st.just([Heal()]),
    )
    # A few of these steps take the round past the deadlines of both parents.
    step = st.builds(
        lambda milliseconds, progress, faults, rest: [AdvanceTime(milliseconds), progress, *faults, rest],
        st.sampled_from([21_000, 41_000]),
        st.builds(Deliver, st.integers(0, 12), seeds),
        trouble,
        st.builds(DeliverAll, seeds),
    )
    return st.builds(
        lambda losses, steps: [DeliverAll(), *losses, *all_train(setting), DeliverAll(), *chain(*steps)],
        st.lists(st.builds(LoseReveals, children), min_size=1, max_size=2),
        st.lists(step, min_size=3, max_size=5),
    )


def all_train(setting: Setting = PLAIN) -> tuple[Op, ...]:
    """Every device ends its training."""
    return tuple(DeviceTrains(number) for number in range(1, setting.size + 1))
