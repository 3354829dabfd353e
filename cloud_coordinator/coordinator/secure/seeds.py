"""Decrypt the mask seeds that update headers carry for the coordinator.

Seeds are never stored. Only their hashes stay in memory: they show that two updates share a seed (a copied SD card, a
broken random generator). To unmask a sum, the seeds are opened again from the stored proposal.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import Recipient, SealSecret
from fleetfed.shared.secure.masking import binding_of, body_size, mask_key, open_seed
from fleetfed.shared.wire.envelope import Digest, SignedHeader, digest, parse_header
from fleetfed.shared.wire.masking import NonceHash, SecureAggregation
from fleetfed.shared.wire.update import SECURE, UpdateExtension


def boxes_due(secure: SecureAggregation) -> int:
    """Return the number of sealed boxes in every update of a round: gateway, coordinator and perhaps helper."""
    return 3 if secure.helper else 2


def check_shape(header: SignedHeader, extension: UpdateExtension, secure: SecureAggregation, *, n_words: int) -> None:
    """Check that an update is masked as the plan specifies.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`.
    """
    fields = header.fields
    shape = (extension.mode, extension.suite, len(extension.boxes), fields.body_size, fields.raw_size)
    size = body_size(n_words)
    wanted = (SECURE, secure.suite, boxes_due(secure), size, size)
    if shape != wanted or fields.compressed:
        detail = f"the update is masked as {shape}, but the plan requires {wanted}"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)


def seed_hash(header: SignedHeader, secret: SealSecret) -> Digest:
    """Return the hash of an update's seed.

    Raises:
        RemoteProtocolError: `BAD_BOX`: the box does not open, or was sealed for another header.
    """
    return digest(b"ff-seed" + open_seed(header, Recipient.COORDINATOR, secret))


def seed_hashes(headers: Iterable[bytes], members: Collection[bytes], secret: SealSecret) -> set[bytes]:
    """Return the hashes of committed members' seeds from a stored proposal, for a restart.

    Args:
        headers: The update headers of the proposal.
        members: Hashes of the headers that were committed.
        secret: The secret of the round.
    """
    return {seed_hash(header, secret) for header in map(parse_header, headers) if header.hash in members}


def mask_keys(headers: Iterable[bytes], members: Collection[bytes], secret: SealSecret) -> dict[bytes, bytes]:
    """Return the key of each committed member's mask, by the hash of its header.

    Raises:
        RemoteProtocolError: `BAD_BOX`; cannot happen for members that were committed with this secret.
    """
    return {
        header.hash: mask_key(open_seed(header, Recipient.COORDINATOR, secret), binding_of(header))
        for header in map(parse_header, headers)
        if header.hash in members
    }


def nonce_hashes(nonces: Iterable[NonceHash]) -> Mapping[str, bytes]:
    """Return the nonce hash that each site committed to, without sites that are listed more than once."""
    found: dict[str, bytes] = {}
    repeated = set()
    for each in nonces:
        if each.site in found:
            repeated.add(each.site)
        found[each.site] = each.hash
    return {site: value for site, value in found.items() if site not in repeated}
