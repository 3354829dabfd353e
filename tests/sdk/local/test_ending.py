"""What a local run says about the applications' model when nothing or an older version is released."""

from __future__ import annotations

from dataclasses import replace

from fleetfed_testing.replies import reply

from fleetfed.sdk.client.dashboard.view import NO_RELEASES, View
from fleetfed.sdk.local.ending import describe_release
from fleetfed.shared.control.replies import RejectedCandidate, VersionRow


async def test_rejection_holdbacks_and_all_warnings_are_shown() -> None:
    rejected = RejectedCandidate(version=4, comparison=None, reason="it is worse")
    view = View(
        fleet="f",
        operator="o",
        versions=(reply(VersionRow, version=5, metrics={}),),
        releases=replace(NO_RELEASES, rejected=(rejected,)),
        warnings=("a new kind of warning",),
    )
    devices = {"d-1": {"release": {"held_back": "worse", "detail": "it scores 0.2"}}, "d-2": {}}
    assert await describe_release(None, view, devices) == [  # type: ignore[arg-type]
        "No version is released to applications.",
        "The latest version is 5. Version 4 was rejected, because it is worse.",
        "Warning: d-1 holds the release back: it scores 0.2",
        "Warning: a new kind of warning",
    ]
