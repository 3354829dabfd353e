"""Default lifetimes, and expiry warnings for operators. By default, only revocation ends a membership."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Count, Id, Millis

UNLIMITED_LIFETIME_DAYS: Final = 36_500
"""The lifetime of authorities, and of certificates that their owners do not limit."""
METADATA_LIFETIME_DAYS: Final = 425
"""The lifetime of the trust metadata that the owners sign: one year, plus the warning period `EXPIRY_NOTICE_MS`."""
EXPIRY_NOTICE_MS: Final = 60 * DAY_MS
"""Warnings begin this long before an expiry."""
MAX_REPORTED_EXPIRY_DATES: Final = 100
"""The maximum number of expiry dates that are sent to the coordinator. The earliest ones are sent."""


def is_limited(not_before: Milliseconds, not_after: Milliseconds) -> bool:
    """Return whether a certificate with these dates has less than the default lifetime."""
    return not_after - not_before < UNLIMITED_LIFETIME_DAYS * DAY_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class Expiry:
    """The end of a member's limited certificate, or of an external CA's certificate or revocation list.

    Attributes:
        name: the member's id, or the CA's name.
        at: unix milliseconds.
        serial: the member's serial number; 0 for a CA.
        listener: the kind of broker that accepts the CA; empty for a member.
    """

    name: Id
    at: Millis
    serial: Count = 0
    listener: Annotated[str, Length(0, 8)] = ""

    @property
    def command(self) -> str:
        """The command that postpones the expiry."""
        if self.listener:
            return f"fleetfed keys add-ca {self.name} --listener {self.listener} --chain FILE --crl FILE"
        return f"fleetfed keys renew-certificates {self.name}"

    def warning(self, now: Milliseconds) -> str:
        """Return what expires, when, and what to do."""
        subject = "certificate or revocation list of the CA" if self.listener else "certificate of"
        days = (self.at - now) / DAY_MS
        when = f"expires in {days:.1f} days" if days > 0 else f"expired {-days:.1f} days ago"
        return f"the {subject} {self.name} {when}; run `{self.command}`, and follow its instructions"
