"""The fleet's trust metadata on the wire: one retained message whose parts are signed separately.

`fleetfed.shared.trust.metadata` verifies it. Nothing here may be trusted before that.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.version import FORMAT
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.limits import KIB

MAX_BUNDLE: Final = 120 * KIB
"""Bytes of a whole bundle; checked before anything is read."""
MAX_ROOT: Final = 32 * KIB
MAX_ROOTS: Final = 1024
MAX_PART: Final = 64 * KIB

Part = Annotated[bytes, Length(0, MAX_PART)]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustBundle:
    """All the trust metadata that a member needs, in TUF's JSON format.

    Attributes:
        roots: every version of the root, in order: ``roots[n]`` is version n + 1.
        targets: what the fleet's owners allow; signed by keys that are not online.
        snapshot, timestamp: what is current, and until when; empty only before the coordinator has signed them.
        files: what ``targets`` names by hash, such as the policy.
        format: of the program that put the bundle together.
    """

    roots: Annotated[tuple[Annotated[bytes, Length(1, MAX_ROOT)], ...], Length(1, MAX_ROOTS)]
    targets: Annotated[bytes, Length(1, MAX_PART)]
    snapshot: Part = b""
    timestamp: Part = b""
    files: Annotated[dict[Annotated[str, Length(1, 64)], Part], Length(0, 16)] = field(default_factory=dict)
    format: Count = FORMAT
