"""The fleet's trust metadata on the wire: one retained message whose parts are signed separately.

`fleetfed.shared.trust.metadata` verifies it. Until then, nothing in it may be trusted.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.version import AUTHORITY_FORMAT_VERSION
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.limits import KIB

MAX_BUNDLE_BYTES: Final = 120 * KIB
"""A larger bundle is rejected before it is parsed."""
MAX_ROOT_METADATA_BYTES: Final = 32 * KIB
MAX_ROOT_METADATA_VERSIONS: Final = 1024
MAX_NON_ROOT_METADATA_BYTES: Final = 64 * KIB

Part = Annotated[bytes, Length(0, MAX_NON_ROOT_METADATA_BYTES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustBundle:
    """All the trust metadata that a member needs, in TUF's JSON format.

    Attributes:
        roots: every version of the root, in order: ``roots[n]`` is version n + 1.
        targets: what the fleet's owners allow; signed by keys that are not online.
        snapshot, timestamp: what is current, and until when; empty only before the coordinator has signed them.
        files: what ``targets`` names by hash, such as the policy.
        format: the format of the trust metadata.
    """

    roots: Annotated[
        tuple[Annotated[bytes, Length(1, MAX_ROOT_METADATA_BYTES)], ...], Length(1, MAX_ROOT_METADATA_VERSIONS)
    ]
    targets: Annotated[bytes, Length(1, MAX_NON_ROOT_METADATA_BYTES)]
    snapshot: Part = b""
    timestamp: Part = b""
    files: Annotated[dict[Annotated[str, Length(1, 64)], Part], Length(0, 16)] = field(default_factory=dict)
    format: Count = AUTHORITY_FORMAT_VERSION
