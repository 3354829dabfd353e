"""Account for every byte of a round on one device's link in the demo, by message.

    python -m bench.traffic.link_bytes [options of `fleetfed demo`]

The totals are the kernel's counts for device d-01, so they include MQTT and TLS, but not the TCP and IP headers. A
round lasts from one plan to the next. Needs Linux. Exit status 1: the limit is exceeded.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from fleetfed_testing.mqtt.codec import decode, frame
from fleetfed_testing.mqtt.packets import V5, Publish

from bench import ROOT
from fleetfed.shared.wire.bulletin import Bulletin
from fleetfed.shared.wire.chunks import parse_chunk
from fleetfed.shared.wire.envelope import MessageKind, parse_header

LIMITS = {"down without the patch": 1200}
SKIPPED = 2
"""The first rounds, in which a device receives certificates and settings in full."""

Sizes = Counter[tuple[str, str]]


def parts(name: str, payload: bytes) -> dict[str, int]:
    """Return the bytes of a payload by what they are for; ``name`` is the last level of its topic."""
    if name == "bulletin":
        bulletin = Bulletin.decode(payload)
        deltas = {each.kind.name.lower(): len(each.delta) for each in bulletin.entries}
        return deltas | {
            "patch": len(bulletin.patch),
            "bulletin frame": len(payload) - len(bulletin.patch) - sum(deltas.values()),
        }
    if name == "update" and payload.startswith(b"FFC1"):
        chunk = parse_chunk(payload)
        header = parse_header(chunk.data) if chunk.index == 0 else None
        sizes = {"update body": len(chunk.data), "update frame": len(payload) - len(chunk.data)}
        if header is not None:
            sizes["update body"] -= header.size
            sizes["update header"] = header.size - len(header.certificate)
            sizes["update certificate"] = len(header.certificate)
        return sizes
    return {"patch" if name.isdigit() else "presence" if name == "state" else name: len(payload)}


def packets(buffer: bytearray) -> Iterator[tuple[object, int]]:
    """Remove the complete MQTT packets from a buffer, and yield them with their sizes."""
    while len(buffer) >= 2 and (found := frame(bytes(buffer), 0, len(buffer))) and sum(found) <= len(buffer):
        raw = bytes(buffer[: sum(found)])
        del buffer[: len(raw)]
        yield decode(raw[0], raw[found[0] :], V5), len(raw)


def rounds(log: Path) -> Iterator[Sizes]:
    """Yield the bytes of each complete round by direction and part. The first item is the time before any plan."""
    buffers, before = {"up": bytearray(), "down": bytearray()}, {"up": 0, "down": 0}
    sizes, last_plan = Sizes(), b""
    for line in log.read_text().splitlines():
        direction, data, sent, received = json.loads(line)
        buffers[direction] += bytes.fromhex(data)
        for packet, size in packets(buffers[direction]):
            if not isinstance(packet, Publish):
                sizes[direction, f"MQTT {type(packet).__name__.upper()}"] += size
                continue
            name, payload = packet.topic.rpartition("/")[2], bytes(packet.payload)
            sizes[direction, "MQTT PUBLISH"] += size - len(payload)
            sizes.update({(direction, part): count for part, count in parts(name, payload).items()})
            entries = Bulletin.decode(payload).entries if name == "bulletin" else ()
            if (plan := next((each.tag for each in entries if each.kind is MessageKind.PLAN), last_plan)) != last_plan:
                now = {"up": sent, "down": received}
                for way, count in now.items():
                    sizes[way, "TLS"] = count - before[way] - total(sizes, way)
                yield sizes
                sizes, before, last_plan = Sizes(), now, plan


def total(sizes: Sizes, direction: str) -> int:
    return sum(count for (way, _), count in sizes.items() if way == direction)


def main() -> int:
    with tempfile.TemporaryDirectory() as directory:
        log, demo = Path(directory) / "link.jsonl", Path(directory) / "demo"
        environment = os.environ | {"PYTHONPATH": str(ROOT / "bench/support/link_recorder"), "LINK_LOG": str(log)}
        command = [sys.executable, "-m", "fleetfed.cli", "demo", "--dir", str(demo), *sys.argv[1:]]
        subprocess.run(command, env=environment, check=True, stdout=sys.stderr)
        measured = list(rounds(log))[1 + SKIPPED :]
    if not measured:
        raise SystemExit(f"no round was measured: run at least {SKIPPED + 2} rounds")
    print(f"\nBytes per round, {len(measured)} rounds\n{'':28}{'mean':>8}{'largest':>9}{'limit of the mean':>19}")

    def row(name: str, counts: list[int]) -> None:
        limit = f"{LIMITS[name]:,}" if name in LIMITS else ""
        print(f"{name:28}{sum(counts) / len(counts):8,.0f}{max(counts):9,}{limit:>19}".rstrip())

    for direction in ("up", "down"):
        for key, _ in sum(measured, Sizes()).most_common():
            if key[0] == direction:
                row(f"  {key[1]}", [each[key] for each in measured])
        row(direction, [total(each, direction) for each in measured])
    name = "down without the patch"
    counts = [total(each, "down") - each["down", "patch"] for each in measured]
    row(name, counts)
    return int(sum(counts) / len(counts) > LIMITS[name])


if __name__ == "__main__":
    sys.exit(main())
