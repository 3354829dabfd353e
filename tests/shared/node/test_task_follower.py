"""Whatever tasks a gateway stores from an unsigned presence, its next start loads."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.node.service import Service
from fleetfed.shared.node.task_follower import follow_tasks, stored_tasks
from fleetfed.shared.wire import tasks
from fleetfed.shared.wire.messages import MemberState, Presence


class Follower:
    """A service that loads its tasks at each start."""

    asleep = False

    def __init__(self, state: Path) -> None:
        self._state = state
        self.starts = 0
        self.restart()

    def restart(self) -> None:
        self.task_names = stored_tasks(self._state)
        self.starts += 1


@pytest.mark.long
@given(st.lists(st.text() | st.text("ab \n", max_size=3) | st.sampled_from(["default", "plan", "camera"])))
def test_any_announced_tasks_load_and_cause_at_most_one_restart(names: list[str]) -> None:
    with TemporaryDirectory() as state:
        follower = Follower(Path(state))
        presence = Presence(state=MemberState.READY, session=1, tasks=tuple(names))
        for _ in range(2):
            follow_tasks(cast("Service", follower), Path(state), presence)
    tasks.check_names(follower.task_names)
    assert follower.starts <= 2
    assert ("camera" in follower.task_names) == ("camera" in names)
