"""What a local run says about the applications' model when nothing or an older version is released."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fleetfed_testing.replies import reply

from fleetfed.sdk.client.dashboard.view import NO_RELEASES, View
from fleetfed.sdk.local import run
from fleetfed.sdk.local.ending import describe_release
from fleetfed.sdk.local.fleet import FleetProcesses
from fleetfed.sdk.local.layout import FleetDirectory
from fleetfed.sdk.local.topology import build_topology
from fleetfed.shared.control.replies import RejectedCandidate, ReleaseRow, VersionRow
from fleetfed.shared.wire.messages import Status

LATEST_IS_5 = View(fleet="f", operator="o", versions=(reply(VersionRow, version=5, metrics={}),))


async def test_rejection_holdbacks_and_all_warnings_are_shown() -> None:
    rejected = RejectedCandidate(version=4, comparison=None, reason="it is worse")
    releases = replace(NO_RELEASES, rejected=(rejected,))
    view = replace(LATEST_IS_5, releases=releases, warnings=("a new kind of warning",))
    devices = {"d-1": {"release": {"held_back": "worse", "detail": "it scores 0.2"}}, "d-2": {}}
    assert await describe_release(None, view, devices) == [  # type: ignore[arg-type]
        "No version is released to applications.",
        "The latest version is 5. Version 4 was rejected, because it is worse.",
        "Warning: d-1 holds the release back: it scores 0.2",
        "Warning: a new kind of warning",
    ]


async def test_pause_is_explained_in_the_same_sentence_during_and_after_a_run(tmp_path: Path) -> None:
    sentence = "Rounds are paused, and wait for an operator: the model diverged"
    status = Status(state="paused", round=7, version=5, waiting_for="an operator: the model diverged")
    fleet = FleetProcesses(FleetDirectory(tmp_path), build_topology(devices=1, gateways=1, tiers=1), broker="embedded")
    assert run._problems(fleet, status, has_round=False) == [sentence]
    lines = await describe_release(None, replace(LATEST_IS_5, status=status), {})  # type: ignore[arg-type]
    assert lines[-1].endswith(sentence)


async def test_reason_that_a_warning_gives_is_not_repeated() -> None:
    rejected = RejectedCandidate(version=5, comparison=None, reason="the devices sent no comparison")
    view = replace(
        LATEST_IS_5,
        releases=replace(NO_RELEASES, rejected=(rejected,)),
        warnings=("releases wait, because the devices sent no comparison",),
    )
    text = "\n".join(await describe_release(None, view, {}))  # type: ignore[arg-type]
    assert (text.count("no comparison"), "rejected" in text) == (1, False)


async def test_a_release_is_announced_with_the_score_that_the_gate_has_judged() -> None:
    class Coordinator:
        async def ask(self, _: object) -> VersionRow:
            return reply(VersionRow, metrics={"holdout_accuracy": 0.99})

    release = reply(
        ReleaseRow, version=5, state="active", metric="holdout_balanced_accuracy", score=0.78, comparison=None
    )
    view = replace(LATEST_IS_5, releases=replace(NO_RELEASES, releases=(release,)))
    (line,) = await describe_release(Coordinator(), view, {})  # type: ignore[arg-type]
    assert line.endswith("balanced_accuracy 0.7800 on the devices' held-out examples. Its plain accuracy is 0.9900.")
