"""Execute the commands that list, add and remove tasks."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.control.commands import AddTask, RemoveTask
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import Empty, TaskList
from fleetfed.shared.wire.tasks import check_names

_TASKS: Final = "tasks"
"""Name of the default task's stored document with the names of the tasks that operators added."""


def task_names(store: CoordinatorStore, configured: Collection[str]) -> tuple[str, ...]:
    """Return the named tasks: those in ``coordinator.toml``, and those that operators added.

    Raises:
        ConfigError: There are too many.
    """
    names = tuple(sorted({*configured, *_added(store)}))
    check_names(names)
    return names


def _added(store: CoordinatorStore) -> set[str]:
    return set((store.document(_TASKS) or b"").decode().split())


@dataclass(kw_only=True)
class TaskCommands:
    """The ``task.*`` commands.

    Attributes:
        store: The default task's database.
        configured: The tasks in ``coordinator.toml``.
        rows: Returns the state of the running tasks.
        restart: Restarts the coordinator with the stored tasks, after the response is sent.
    """

    store: CoordinatorStore
    configured: Collection[str]
    rows: Callable[[], TaskList]
    restart: Callable[[], None]

    def add(self, command: AddTask) -> Callable[[], Empty]:
        """Add a task. If it existed before, it continues with its model and its rounds."""
        names = task_names(self.store, self.configured)
        if command.name in names:
            raise CommandError("task_exists", f"the task {command.name} already exists")
        check_names((*names, command.name))
        return lambda: self._store(_added(self.store) | {command.name})

    def remove(self, command: RemoveTask) -> Callable[[], Empty]:
        """Stop serving a task. Its database and its files stay."""
        if command.name in self.configured:
            remedy = f"Remove [tasks.{command.name}] there, and restart the coordinator."
            raise CommandError("task_configured", f"the task {command.name} is defined in coordinator.toml. {remedy}")
        if command.name not in _added(self.store):
            raise CommandError("no_such_task", f"no task {command.name} was added. See `fleetfed task list`.")
        return lambda: self._store(_added(self.store) - {command.name})

    def _store(self, added: set[str]) -> Empty:
        self.store.put_document(_TASKS, " ".join(sorted(added)).encode())
        self.restart()
        return Empty()
