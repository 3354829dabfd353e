"""The short revocation list for devices, and the notice to a revoked device."""

from __future__ import annotations

from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MAX_EXTENSION_BYTES, parse_header
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.revocations import extension_of, parse_revoked_header, revoked_header, short_list


def test_the_extension_has_only_the_revoked_serials_that_devices_need() -> None:
    extension = extension_of(Revocations(version=4, serials=(9, 5, 7), for_devices=(9, 8, 5, 9)))
    assert codec.decode(Revocations, extension, limit=MAX_EXTENSION_BYTES) == Revocations(version=4, serials=(5, 9))


def test_there_is_no_extension_if_the_serials_do_not_fit_a_header() -> None:
    serials = tuple(range(MAX_EXTENSION_BYTES))
    assert extension_of(Revocations(version=4, serials=serials, for_devices=serials)) == b""


def test_short_revocation_list_is_the_signed_header() -> None:
    message = SignedFleet().revocations(4, (5, 7))
    assert short_list(message) == parse_header(message).encode() != message


def test_revocation_notice_encodes_the_largest_serial_in_32_bytes() -> None:
    header = revoked_header(2**63 - 1, 4)
    assert (len(header), parse_revoked_header(header)) == (32, (2**63 - 1, 4))
