"""Read the names of the tasks from the main database."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.wire.tasks import check_names

TASKS_DOCUMENT: Final = "tasks"
"""Name of the stored document with the names of the tasks that operators added."""


def task_names(store: CoordinatorStore, configured: Collection[str]) -> tuple[str, ...]:
    """Return the named tasks: those in ``coordinator.toml``, and those that operators added.

    Raises:
        ConfigError: There are too many.
    """
    names = tuple(sorted({*configured, *added_tasks(store)}))
    check_names(names)
    return names


def added_tasks(store: CoordinatorStore) -> set[str]:
    """Return the tasks that operators added."""
    return set((store.document(TASKS_DOCUMENT) or b"").decode().split())


def store_added_tasks(store: CoordinatorStore, names: Collection[str]) -> None:
    """Replace the tasks that operators added."""
    store.put_document(TASKS_DOCUMENT, " ".join(sorted(names)).encode())
