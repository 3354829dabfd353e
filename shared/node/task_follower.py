"""Make a gateway serve the tasks that its upstream node names in its presence."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fleetfed.shared.node.service import Service
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire import limits, tasks
from fleetfed.shared.wire.messages import MemberState, Presence

_log = logging.getLogger(__name__)

_TASKS_FILE: Final = "tasks.txt"


def stored_tasks(state: Path) -> tuple[str, ...]:
    """Return the tasks that `follow_tasks` stored last. A corrupt line is skipped, and the next presence repairs it."""
    lines = (state / _TASKS_FILE).read_text(errors="replace").split() if (state / _TASKS_FILE).exists() else []
    return _valid_names(lines)


def _valid_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names that a gateway serves. If storing and loading disagreed, it would restart at every presence."""
    return tuple(dict.fromkeys(filter(tasks.is_name, names)))[: limits.MAX_NAMED_TASKS_PER_FLEET]


def follow_tasks(service: Service, state: Path, node: Presence | None) -> None:
    """Restart the default task's service if its tasks differ from the upstream node's."""
    if node is None or node.state is not MemberState.READY or node.tasks == service.task_names:
        return
    names = _valid_names(node.tasks)
    if names != service.task_names and not service.asleep:
        _log.info("restarting, because the fleet's tasks are now: %s", ", ".join((tasks.DEFAULT_TASK_NAME, *names)))
        write_atomic(state / _TASKS_FILE, "\n".join(names).encode(), mode=0o600)
        service.restart()
