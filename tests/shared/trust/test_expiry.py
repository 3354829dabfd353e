"""Which certificates count as limited, and the warning about their end."""

from __future__ import annotations

import pytest

from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.trust.expiry import UNLIMITED_LIFETIME_DAYS, Expiry, is_limited


def test_certificate_is_limited_only_below_the_default_lifetime() -> None:
    end = DAY_MS + UNLIMITED_LIFETIME_DAYS * DAY_MS
    assert is_limited(DAY_MS, end - 1)
    assert not is_limited(DAY_MS, end)


@pytest.mark.parametrize(
    ("day", "when"), [(4, "expires in 1.0 days"), (5, "expired 0.0 days ago"), (7, "expired 2.0 days ago")]
)
def test_warning_for_a_member_gives_the_days_and_the_command(day: int, when: str) -> None:
    warning = Expiry(name="g-1", at=5 * DAY_MS).warning(day * DAY_MS + 1)
    assert warning.startswith(f"the certificate of g-1 {when}; run `fleetfed keys renew-certificates g-1`")


def test_warning_for_a_ca_at_its_end_names_its_listener() -> None:
    warning = Expiry(name="plant", at=DAY_MS, listener="site").warning(DAY_MS)
    assert warning.startswith("the certificate or revocation list of the CA plant expired")
    assert "`fleetfed keys add-ca plant --listener site " in warning
