"""Reduce a delivered bundle of trust metadata to what the owners signed.

Gateways and key publishers deliver bundles. A signature does not cover the JSON formatting, other signatures or
unlisted files. Without this step, the coordinator would store and publish whatever the sender put there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.tuf import Metadata, Root, Targets
from fleetfed.shared.wire.envelope import SIGNATURE_BYTES
from fleetfed.shared.wire.trust import TrustBundle

_SIGNATURE_HEX_DIGITS: Final = 2 * SIGNATURE_BYTES


def owners_part(delivered: TrustBundle, *, known_roots: tuple[bytes, ...]) -> TrustBundle:
    """Return the roots, the targets and the listed files of a bundle. No signature is verified here.

    Args:
        delivered: the bundle as it arrived.
        known_roots: the verified chain of roots, which the result keeps byte for byte.

    Raises:
        RemoteProtocolError: `BAD_METADATA`: a part does not parse, or the roots are another fleet's.
    """
    for known_root, data in zip(known_roots, delivered.roots, strict=False):
        if tuf.parse(Root, known_root).signed != tuf.parse(Root, data).signed:
            raise tuf.metadata_error("the root metadata belongs to a different fleet")

    roots = list(known_roots)
    latest = tuf.parse(Root, roots[-1]).signed
    for data in delivered.roots[len(known_roots) :]:
        root = tuf.parse(Root, data)
        roots.append(_encode(root, signers=(latest, root.signed)))
        latest = root.signed

    targets = tuf.parse(Targets, delivered.targets)
    listed = {path: data for path, data in delivered.files.items() if path in targets.signed.targets}
    return replace(delivered, roots=tuple(roots), targets=_encode(targets, signers=(latest,)), files=listed)


def _encode(part: Metadata[tuf.S], *, signers: Sequence[Root]) -> bytes:
    """Encode metadata in the owners' format, keeping only the signatures of keys that the ``signers`` roots list."""
    signatures = {}
    for keyid, signature in part.signatures.items():
        is_listed = any(keyid in root.keys for root in signers)
        digits = signature.signature
        if is_listed and isinstance(digits, str) and len(digits) == _SIGNATURE_HEX_DIGITS:
            signatures[keyid] = type(signature)(keyid, digits)
    return Metadata(part.signed, signatures).to_bytes()
