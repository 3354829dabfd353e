"""What a site's list of devices costs its uplink: bytes of one list, and of a day in which rounds never end.

    python -m bench.traffic.device_list

Every device has two labels, and every round changes the row of each.
"""

from __future__ import annotations

import random

from fleetfed.gateway.members.device_list import BUDGET_BYTES_PER_SECOND, DeviceListing
from fleetfed.gateway.members.site import Members
from fleetfed.shared.version import software_version
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.compression import compress
from fleetfed.shared.wire.devices import DeviceOutcome
from fleetfed.shared.wire.messages import MemberState, Mode, Plan, Presence, Quantization, TrainPurpose
from fleetfed.shared.wire.topics import MemberKind

DAY = 24 * 3_600_000
START = 1_800_000_000_000


def plan(number: int) -> Plan:
    """The plan of a round; only its number and version matter here."""
    return Plan(
        purpose=TrainPurpose(
            model_version=number,
            model_sha256=bytes(32),
            dimension=1,
            quantization=Quantization(bits=4, lane_bits=16, clips=(1.0,), weight_cap=1),
        ),
        round=number,
        mode=Mode.PLAIN,
        opened=START,
        deadline=START,
        expires=START,
        nonce=bytes(16),
    )


def measure(devices: int) -> tuple[int, int, int]:
    """Return the mean bytes of a list, the lists of a day, and their bytes together."""
    rng = random.Random(1)
    members = Members()
    names = [f"sensor-{number:05}" for number in range(devices)]
    for name in names:
        labels = {"class": rng.choice(("pi4", "pi5")), "line": str(rng.randrange(20))}
        since = START - rng.randrange(10**9)
        said = Presence(
            state=MemberState.READY, session=1, since=since, software=software_version("device"), labels=labels
        )
        members.take_presence(MemberKind.DEVICE, name, said, now=START)
    listing = DeviceListing("north", members)
    sizes, now, number = [], START, 0
    while now < START + DAY:
        number += 1
        accepted = (DeviceOutcome.ACCEPTED, "")
        ended = {name: accepted if rng.random() < 0.95 else (DeviceOutcome.DECLINED, "busy") for name in names}
        listing.take_outcomes(plan(number), ended, now)
        due = listing.next_deadline()
        assert due is not None
        # Answers arrive in order, because the listing takes an earlier time for a clock that was set back.
        for at, name in sorted((rng.randint(max(now, due - 60_000), due), name) for name in names):
            listing.record_answer(name, at)
        now = due
        made = listing.build(now)
        # One list in a hundred is enough to know their size.
        if number % 100 == 1:
            sizes.append(len(compress(codec.encode(made), level=3)))
    mean = sum(sizes) // len(sizes)
    return mean, number, mean * number


def main() -> None:
    """Print a table."""
    print(f"{'devices':>8}{'bytes a list':>14}{'per device':>12}{'lists a day':>13}{'MB a day':>10}")
    for devices in (10, 100, 417, 4000):
        size, lists, total = measure(devices)
        print(f"{devices:>8}{size:>14,}{size / devices:>12.1f}{lists:>13,}{total / 1e6:>10.1f}")
    print(f"limit: {BUDGET_BYTES_PER_SECOND} bytes a second, {BUDGET_BYTES_PER_SECOND * 86400 / 1e6:.1f} MB a day")


if __name__ == "__main__":
    main()
