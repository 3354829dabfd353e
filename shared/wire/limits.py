"""All size limits on data from peers, with the cost of each.

A size is checked against these before anything is parsed, decompressed or allocated.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

CHUNK_DATA_BYTES: Final = 120 * KIB
"""This size is on the throughput plateau of every broker measured. With its frame, a chunk stays under the 128 KiB that
the strictest managed broker allows."""

MAX_QUICK_TRANSFER_MESSAGE_BYTES: Final = 16 * KIB
"""A short message fits one TLS record. Timeouts add no transfer time for it, and a retry repeats all of it."""

SLOWEST_LINK_BYTES_PER_SECOND: Final = 1000
"""A slower link counts as dead if its progress cannot be observed."""

MAX_PACKET_BYTES: Final = 256 * KIB
"""Largest MQTT packet that a broker of the fleet accepts."""

MAX_NAMED_TASKS_PER_FLEET: Final = 8
"""Named tasks in a fleet, in addition to the default task."""
MAX_SUBSCRIPTIONS: Final = 10
"""The subscriptions per connection, including those for downloads. The strictest managed broker allows no more."""

MAX_ID_CHARACTERS: Final = 48
"""Applies to the id of a fleet, a site or a member."""

MAX_SMALL_MESSAGE_BYTES: Final = 64 * KIB
"""A signed message that must fit one packet: receipt, decline, commit of a small cohort, control, status."""

MAX_MANIFEST_BYTES: Final = 160 * KIB
"""Enough to name all chunks of the largest model: the whole file, its patches and two releases."""
MAX_PLAN_BYTES: Final = 120 * KIB
MAX_RESULTS_BYTES: Final = 120 * KIB
"""Enough for the last rounds' results to list about 15,000 left-out updates, at 8 bytes each."""

MAX_PARAMETERS: Final = 64 * 1024 * 1024
"""The partial sum of a model with this many trainable values is 512 MiB, which a gateway maps from disk."""

MAX_UPDATE_BYTES: Final = 64 * MIB
"""The compressed size of one device's update."""

MAX_PARTIAL_SUM_BYTES: Final = 512 * MIB
"""The compressed size of one gateway's partial sum."""

MAX_PROPOSAL_BYTES: Final = 64 * MIB
"""The compressed size of a proposal with about 100,000 contributors."""

MAX_PROPOSED_HEADER_BYTES: Final = 4608

MAX_COHORT_DEVICES: Final = 100_000
"""The maximum number of contributors to one round at one gateway."""

MAX_BLOB_BYTES: Final = 256 * MIB
"""A model file or patch, compressed or not."""

MAX_CHUNKS_PER_TRANSFER: Final = 8192
MAX_PATCHES_PER_MANIFEST: Final = 16

MAX_TENSORS: Final = 1024
MAX_DEVICES_LISTED_UPSTREAM: Final = 4000
"""A gateway names at most this many devices upstream, so that the list fits one packet."""
MAX_SITES: Final = 10_000
MAX_NESTED_TIERS: Final = 7
"""The tiers of gateways below a top-tier gateway."""
MAX_REPORTED_SITES: Final = 1000
MAX_SITE_REPORT_BYTES: Final = 56 * KIB
"""A gateway's reports on the sites below it take at most this much before compression. Every broker retains that."""
MAX_REVOCATION_ENTRIES: Final = 100_000
MAX_WITHDRAWN_VERSIONS: Final = 32
"""The withdrawn versions that a release lists."""
MAX_QUARANTINED_DEVICES: Final = 1000

MAX_LISTED_MISSING_MEMBERS: Final = 20
"""The maximum number of missing members that a device count or a status names. It also limits the listed sites below
the minimum cohort."""
MAX_ROUND_USAGE_BYTES_OR_MS: Final = (1 << 32) - 1
"""The maximum bytes or milliseconds that a member can report for one round."""
MAX_REPORTED_COUNT: Final = 1 << 53
"""The largest count in a device count or a proposal. A float holds it exactly, and a sum of a few fits 64 bits."""

MAX_MSGPACK_ITEMS: Final = 100_000
"""Elements of any one msgpack array or map; counted before the decoder allocates them."""
FILE_BYTES_PER_COMMAND: Final = 48 * 1024
"""This much of a file fits into one command or response."""


def transfer_seconds(size: int) -> float:
    """Return the seconds to add to a timeout for a transfer of ``size`` bytes whose progress cannot be observed."""
    return size / SLOWEST_LINK_BYTES_PER_SECOND if size > MAX_QUICK_TRANSFER_MESSAGE_BYTES else 0.0


def max_proposal(cohort_cap: int) -> int:
    """Return the maximum size in bytes of a decompressed proposal with this many headers."""
    return cohort_cap * (MAX_PROPOSED_HEADER_BYTES + 3) + MAX_SMALL_MESSAGE_BYTES


def max_reveal(sum_bytes: int, cohort_cap: int) -> int:
    """Return the maximum size in bytes of a reveal with a sum of this size. It may leave out one site per update."""
    # A site's name is ASCII. A gateway's ID is not verified, so each character may take four bytes.
    left_out_site_bytes = 5 * MAX_ID_CHARACTERS + 4
    return sum_bytes + cohort_cap * left_out_site_bytes + 4 * KIB
