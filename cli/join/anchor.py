"""The keys that a machine trusts once it has joined, and when that trust passes to a successor."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass

from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.invitation import Invitation
from fleetfed.shared.trust.invitation_content import invalid_invitation
from fleetfed.shared.trust.metadata import TrustSet, roots_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """What a new identity would trust: an authority's key, a root, and a bundle of trust metadata."""

    authority: bytes
    root: bytes
    bundle: bytes

    @classmethod
    def of(cls, invitation: Invitation) -> Offer:
        """Extract the offer from a server's or an operator's invitation.

        Raises:
            ConfigError: The invitation's members do not share exactly one root of trust metadata.
        """
        members = [service.files for service in invitation.services if service.service != "broker"]
        roots = {files["identity/trust/root.json"] for files in members}
        if len(roots) != 1:
            raise invalid_invitation(f"has {len(roots)} roots of trust metadata instead of one")
        return cls(authority=invitation.signer, root=roots.pop(), bundle=members[0]["identity/trust/bundle.bin"])


@dataclass(frozen=True, slots=True, kw_only=True)
class Anchor:
    """The trust anchor that a service recorded when it joined. Later invitations are checked against it.

    Attributes:
        authority: The authority's public key, in hex.
        roots: The known versions of the root metadata, oldest first.
        former: The authorities that have been replaced. They are remembered so that old metadata, which still lists
            them, cannot reinstate them.
    """

    authority: str
    roots: tuple[str, ...]
    former: tuple[str, ...] = ()

    @classmethod
    def first(cls, offer: Offer) -> Anchor:
        """Return the anchor of a machine that joins for the first time. It can only trust its signed invitation."""
        roots = [offer.root]
        with suppress(RemoteProtocolError):
            chain = roots_of(offer.bundle)
            if offer.root in chain:
                roots = list(chain[: chain.index(offer.root) + 1])
        return cls(authority=offer.authority.hex(), roots=tuple(root.decode(errors="replace") for root in roots))

    @classmethod
    def pinned(cls, offer: Offer) -> Anchor:
        """Return a device's first anchor. It has only the pinned root, because the hub could forge earlier roots."""
        return cls(authority=offer.authority.hex(), roots=(offer.root.decode(errors="replace"),))

    def accept(self, offer: Offer) -> Anchor:
        """Return the anchor after accepting an offer.

        The offer's root must be a known root, or a verified successor of the latest known root. The offer's authority
        must be the recorded authority, or one to which the verified trust metadata grants every role.

        Raises:
            ConfigError: The offer's root or authority is not trusted.
        """
        roots = list(self.roots)
        successors = []
        # The latest root may no longer verify an older invitation's metadata. Such metadata is ignored.
        with suppress(RemoteProtocolError):
            trusted = TrustSet(roots[-1].encode())
            trusted.load(offer.bundle)
            chain = [root.decode(errors="replace") for root in roots_of(offer.bundle)]
            # Only the versions after the pinned one have been verified.
            pinned_version = json.loads(roots[-1])["signed"]["version"]
            roots += chain[pinned_version:]
            # Expired metadata may list an authority that the owners have removed since.
            if trusted.trust is not None and trusted.trust.expiries["targets"] > unix_ms():
                successors = [entry.public_key.hex() for entry in trusted.trust.authorities if entry.roles == set(Role)]
        authority = offer.authority.hex()
        former = self.former
        if authority != self.authority:
            if authority in former or authority not in successors:
                raise invalid_invitation(
                    f"is from the authority {authority[:8]}, but this machine trusts {self.authority[:8]}, and the "
                    "fleet's owners have not named that key as its successor"
                )
            former = (*former, self.authority)
        if offer.root.decode(errors="replace") not in roots:
            raise ConfigError(
                "the invitation's root of trust metadata does not follow from the one that this machine has pinned. "
                "Ask the operator for a new invitation. If the fleet was created anew, leave the old one first"
            )
        return Anchor(authority=authority, roots=tuple(roots), former=former)
