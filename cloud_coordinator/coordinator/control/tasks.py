"""Execute the commands that list, add and remove tasks."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage.objectstore import open_blobs
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.control.commands import AddTask, RemoveTask
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import Empty, TaskList
from fleetfed.shared.errors import StorageError
from fleetfed.shared.wire.tasks import DEFAULT, check_names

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
        config: The default task's settings.
        rows: Returns the state of the running tasks.
        restart: Restarts the coordinator with the stored tasks, after the response is sent.
    """

    store: CoordinatorStore
    config: CoordinatorConfig
    rows: Callable[[], TaskList]
    restart: Callable[[], None]

    def add(self, command: AddTask) -> Callable[[], Empty]:
        """Add a task. If it existed before, it continues with its model and its rounds."""
        names = task_names(self.store, self.config.tasks)
        if command.name in names:
            # If its first model was rejected, the operator repeats the whole command.
            if any(row.name == command.name and not row.version for row in self.rows().tasks):
                return Empty
            raise CommandError("task_exists", f"the task {command.name} already exists")
        check_names((*names, command.name))
        own = self.config.for_task(command.name)
        try:
            # A task whose storage fails would keep the coordinator from starting again.
            blobs = open_blobs(own.state / "blobs", own.storage.blobs, own.storage.blobs_options)
            CoordinatorStore(own.database_url, blobs).close()
        except (StorageError, OSError) as error:
            raise CommandError("storage", f"the task's storage cannot be opened: {error}") from error
        return lambda: self._store(_added(self.store) | {command.name})

    def remove(self, command: RemoveTask) -> Callable[[], Empty]:
        """Stop serving a task. Its database and its files stay."""
        if command.name == DEFAULT:
            raise CommandError("invalid", "the default task cannot be removed. To stop it, run `fleetfed round pause`.")
        if command.name in self.config.tasks:
            remedy = f"Remove [tasks.{command.name}] there, and restart the coordinator."
            raise CommandError("task_configured", f"the task {command.name} is defined in coordinator.toml. {remedy}")
        if command.name not in _added(self.store):
            raise CommandError("no_such_task", f"no task {command.name} was added. See `fleetfed task list`.")
        return lambda: self._store(_added(self.store) - {command.name})

    def _store(self, added: set[str]) -> Empty:
        self.store.put_document(_TASKS, " ".join(sorted(added)).encode())
        self.restart()
        return Empty()
