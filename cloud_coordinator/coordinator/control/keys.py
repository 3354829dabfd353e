"""Execute the commands that deliver revocation lists, lists of sites and trust metadata."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.engine.membership import Membership
from fleetfed.cloud_coordinator.coordinator.members.expiries import save_expiries
from fleetfed.cloud_coordinator.coordinator.members.site_list import AuthoritySites
from fleetfed.cloud_coordinator.coordinator.publishing.trust import TrustPublisher
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.commands import PublishRevocations, PublishSites, PublishTrust
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import Empty, RevocationSummary, TrustStatus
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import Revocations


@dataclass(kw_only=True)
class KeyCommands:
    """The ``keys.*`` commands. Each method returns the function that applies the change.

    Attributes:
        largest_retained: The size in bytes of the largest message that the broker retains.
    """

    largest_retained: float
    store: CoordinatorStore
    verifier: Verifier
    trust: TrustPublisher
    clock: Callable[[], int]
    membership: Membership
    registry: ModelRegistry
    sites: AuthoritySites

    def revoke(self, command: PublishRevocations) -> Callable[[], RevocationSummary]:
        """Activate a signed revocation list."""
        self._check_retained("the revocation list", len(command.revocations))
        revocations = open_revocations(command.revocations, self.verifier, now=self.clock())

        def apply() -> RevocationSummary:
            self.membership.revoke(command.revocations, revocations)
            return RevocationSummary(version=revocations.version, revoked=len(revocations.serials))

        return apply

    def place_sites(self, command: PublishSites) -> Callable[[], Empty]:
        """Activate a signed list of sites."""
        try:
            sites = self.sites.open(command.sites)
        except RemoteProtocolError as error:
            raise CommandError(
                "not_the_authoritys", f"the list of sites is invalid ({error}). Sign it again with `fleetfed revoke`."
            ) from error

        def apply() -> Empty:
            self.sites.adopt(command.sites, sites)
            self.membership.update()
            return Empty()

        return apply

    def publish(self, command: PublishTrust) -> Callable[[], TrustStatus]:
        """Activate signed trust metadata."""
        # Allow 2 KiB for the snapshot and timestamp metadata that the coordinator adds.
        self._check_retained("the trust metadata", len(command.bundle) + 2 * limits.KIB)
        try:
            # This is durable on its own and idempotent, so it does not need the transaction.
            status = self.trust.offer(command.bundle)
        except RemoteProtocolError as error:
            raise CommandError(
                error.reason.value, f"the bundle is invalid ({error}). Nothing has changed. See `fleetfed keys status`."
            ) from error

        def apply() -> TrustStatus:
            self.registry.apply_policy()
            if command.expiries is not None:
                save_expiries(self.store, command.expiries)
            return report.trust_status(status)

        return apply

    def _check_retained(self, document: str, size: int) -> None:
        """Reject a document that the broker could not retain: it would be active here, and reach no member."""
        if size > self.largest_retained:
            raise CommandError(
                RejectReason.TOO_LARGE.value,
                f"{document} needs {size} bytes, but the `profile` and `chunk_kib` settings in "
                "[broker] limit a retained "
                f"message to {self.largest_retained:.0f} bytes. Nothing has changed.",
            )


def open_revocations(message: bytes, verifier: Verifier, *, now: Milliseconds) -> Revocations:
    """Verify a revocation list, and return it.

    Raises:
        CommandError: The authority did not sign it, or it is older than the current one.
    """
    try:
        revocations = verifier.open_revocations(message, now=now)
    except RemoteProtocolError as error:
        raise CommandError(
            "not_the_authoritys", f"the revocation list is invalid ({error}). Sign it with `fleetfed revoke`."
        ) from error
    current = verifier.revocations
    version = verifier.stored_list_version
    differs = verifier.has_list and {*revocations.serials, *revocations.devices} != {*current.serials, *current.devices}
    # A list that cannot be read may differ too.
    if revocations.version < version or (revocations.version == version and (differs or verifier.list_problem)):
        raise CommandError(
            "older_list",
            f"revocation list {revocations.version} is not newer than the current list (version {version}). "
            "Run `fleetfed revoke` without arguments, with the latest copy of the key directory.",
        )
    return revocations
