"""All size limits on data from peers, with the cost of each.

A size is checked against these before anything is parsed, decompressed or allocated.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

CHUNK_DATA: Final = 120 * KIB
"""Payload bytes of one chunk: on the throughput plateau of every broker measured, and under the 128 KiB that
the strictest managed broker allows once the frame is added."""

SHORT_MESSAGE: Final = 16 * KIB
"""Most bytes of a message that no time limit allows for, and that is repeated whole: one TLS record."""

SLOWEST_LINK: Final = 1000
"""Bytes per second of the slowest link that is not taken for dead, where its progress cannot be seen."""

MAX_PACKET: Final = 256 * KIB
"""Largest MQTT packet that a broker of the fleet accepts."""

MAX_TASKS: Final = 8
"""Named tasks in a fleet, in addition to the default task."""
MAX_SUBSCRIPTIONS: Final = 10
"""Subscriptions that a connection holds at a time, downloads included: all that the strictest managed broker allows."""

MAX_ID: Final = 48
"""Characters in an id of a fleet, a site or a member."""

MAX_SMALL_MESSAGE: Final = 64 * KIB
"""A signed message that must fit one packet: receipt, decline, commit of a small cohort, control, status."""

MAX_MANIFEST: Final = 160 * KIB
"""Names of all chunks of the largest model: whole, in patches, and of two releases."""
MAX_PLAN: Final = 120 * KIB
MAX_RESULTS: Final = 120 * KIB
"""Results of the last rounds; at 8 bytes each, about 15,000 that did not count."""

MAX_PARAMETERS: Final = 64 * 1024 * 1024
"""Trainable values in a model; the partial of such a model is 512 MiB, which a gateway maps from disk."""

MAX_UPDATE: Final = 64 * MIB
"""Compressed bytes of one device's update."""

MAX_PARTIAL: Final = 512 * MIB
"""Compressed bytes of one gateway's partial."""

MAX_PROPOSAL: Final = 64 * MIB
"""Compressed bytes of one proposal: about 100,000 contributors."""

MAX_HEADER: Final = 4608
"""The most bytes of one header in a proposal."""

MAX_COHORT: Final = 100_000
"""Contributors to one round at one gateway."""

MAX_BLOB: Final = 256 * MIB
"""A model file or patch, compressed or not."""

MAX_CHUNKS: Final = 8192
MAX_PATCH_CHAIN: Final = 16
"""Patches that one manifest may list."""

MICRO_CHUNK: Final = 4 * KIB
"""Bytes of one chunk of a release for microcontrollers, which receive a whole MQTT message into RAM."""
MAX_MICRO_FILE: Final = 8 * MIB
"""Bytes of a release for microcontrollers."""

MAX_TENSORS: Final = 1024
MAX_LISTED: Final = 4000
"""Devices that one gateway names to the tier above: their list fits one packet."""
MAX_REVOKED: Final = 100_000
MAX_QUARANTINED: Final = 1000
"""Devices on a quarantine list."""

MAX_MISSING: Final = 20
"""Most missing members, and most sites below the minimum cohort, that a device count or a status names."""
MAX_USAGE: Final = (1 << 32) - 1
"""Bytes, or milliseconds, that a member can report to have used for one round."""
MAX_TALLY: Final = 1 << 53
"""Largest count of anything in a device count or a proposal: sums of a few still fit 64 bits, and a float holds it."""

MAX_MSGPACK_ITEMS: Final = 100_000
"""Elements of any one msgpack array or map; counted before the decoder allocates them."""
COMMAND_PART: Final = 48 * 1024
"""Bytes of a file that fit into one command, or into its response."""


def transfer_seconds(size: int) -> float:
    """Return the seconds that a time limit allows for ``size`` bytes whose progress cannot be seen."""
    return size / SLOWEST_LINK if size > SHORT_MESSAGE else 0.0


def max_proposal(cohort_cap: int) -> int:
    """Return the maximum size in bytes of a decompressed proposal with this many headers."""
    return cohort_cap * (MAX_HEADER + 3) + MAX_SMALL_MESSAGE
