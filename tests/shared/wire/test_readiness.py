"""A presence announces only a cause that lasts."""

from __future__ import annotations

from fleetfed.shared.wire.readiness import ANNOUNCE_AFTER_MS, LastingCause


def test_cause_is_announced_once_it_has_lasted_and_ends_at_once() -> None:
    cause = LastingCause()
    steps = [
        ("no_trust", 0, ""),
        ("", 100, ""),
        ("no_trust", 200, ""),
        ("no_trust", 199 + ANNOUNCE_AFTER_MS, ""),
        ("no_trust", 200 + ANNOUNCE_AFTER_MS, "no_trust"),
        ("revoked", 300 + ANNOUNCE_AFTER_MS, "no_trust"),
        ("", 301 + ANNOUNCE_AFTER_MS, ""),
    ]
    for seen, now, announced in steps:
        before = cause.announced
        assert (cause.update(seen, now), cause.announced) == (announced != before, announced)
