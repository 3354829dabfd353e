"""Shorten a device list at the cost of its largest parts, so that no child displaces other devices. Pure.

A part holds the rows of the gateway's own site, or all rows that one child has sent.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.compression import compress
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState

Part = tuple[DeviceSummary, ...]


def split_parts(devices: Part, child_starts: Sequence[int]) -> list[Part]:
    """Return the parts of a list, given the index at which each child's rows begin."""
    return [devices[start:end] for start, end in pairwise((0, *child_starts, len(devices)))]


def limit_rows(parts: Sequence[Part], max_rows: int) -> list[Part]:
    """Cut the parts to ``max_rows`` in total. Each has an equal share, and what one does not use goes to the others."""
    limited = list(parts)
    free_rows = max_rows
    shortest_first = sorted(range(len(parts)), key=lambda index: len(parts[index]))
    for done, index in enumerate(shortest_first):
        limited[index] = _keep(parts[index], free_rows // (len(parts) - done))
        free_rows -= len(limited[index])
    return limited


def halve_largest(parts: Sequence[Part], *, compressed: bool) -> list[Part]:
    """Drop half of the rows of each part that has more than half the bytes of the largest.

    Args:
        parts: the parts, of which at least one has a row.
        compressed: whether to compare their sizes after compression.
    """
    sizes = [_size_bytes(part, compressed=compressed) for part in parts]
    largest = max(sizes)
    return [
        _keep(part, len(part) // 2) if 2 * size > largest else part for part, size in zip(parts, sizes, strict=True)
    ]


def _size_bytes(part: Part, *, compressed: bool) -> int:
    if not part:
        return 0
    encoded = codec.encode(DeviceList(devices=part))
    return len(compress(encoded) if compressed else encoded)


def _keep(part: Part, count: int) -> Part:
    """Return ``count`` of the rows. Devices with a problem stay first, since operators look for those."""
    if len(part) <= count:
        return part
    return tuple(sorted(part, key=_is_healthy)[:count])


def _is_healthy(device: DeviceSummary) -> bool:
    return device.state is MemberState.READY and device.outcome is DeviceOutcome.ACCEPTED
