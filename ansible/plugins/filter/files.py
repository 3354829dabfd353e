"""Filters that describe the files that a host should have."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

Entry = dict[str, str]


def secret_files(secrets: Mapping[str, str]) -> list[Entry]:
    """Give each secret, by path, its owner and mode. A password's file name starts with the service that reads it."""
    files = []
    for path, content in secrets.items():
        service = Path(path).name.partition(".")[0]
        owner = "root" if path.endswith(".env") else f"fleetfed-{service}"
        files.append({"path": path, "content": content, "owner": owner, "mode": "0400"})
    return files


def with_checksum(text: str) -> str:
    """Add a first line by which the role ``monitoring`` recognizes a file that nobody has changed since."""
    return f"# Written by fleetfed.fleet.monitoring. SHA-256 of the rest: {_sha256(text)}\n{text}"


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def expected_texts(texts: Sequence[Mapping[str, str]]) -> list[Entry]:
    """Describe files with a ``path``, a ``content``, a ``mode`` and optionally an ``owner``, for ``compare_files``."""
    entries = []
    for text in texts:
        entry = dict(text)
        entry["sha256"] = _sha256(entry.pop("content"))
        entries.append(entry)
    return entries


def expected_inputs(inputs: Sequence[Sequence[str]], directory: str, account: str) -> list[Entry]:
    """Describe the copies of data and models, and their directories, for ``compare_files``.

    Args:
        inputs: Pairs of a task's name and a file or directory on the control node.
        directory: The directory on the host, which has a subdirectory for each named task.
        account: The owner and the group of the copies.
    """
    entries = []
    for task, source in inputs:
        target = Path(directory, task)
        entries.append({"path": str(target), "owner": "root", "group": "root", "mode": "0755"})
        entries += [entry | {"owner": account, "group": account} for entry in _copies(source, target)]
    return entries


def _copies(source: str, target: Path) -> list[Entry]:
    root = Path(source).expanduser()
    paths = [root, *sorted(root.rglob("*"))]
    if not root.is_absolute() or not root.exists() or any(path.is_symlink() and not path.is_file() for path in paths):
        # Only `copy` knows what it does with these. No file has this checksum, so `copy` runs.
        return [{"path": str(target), "sha256": ""}]
    # As for `copy`, a final slash selects a directory's content.
    base = root if source.endswith("/") else root.parent
    entries = []
    for path in paths:
        entry = {"path": str(target / path.relative_to(base))}
        if path.is_file():
            with path.open("rb") as file:
                entry |= {"sha256": hashlib.file_digest(file, "sha256").hexdigest(), "mode": "0600"}
        if path != base:
            entries.append(entry)
    return entries


class FilterModule:
    """Ansible's entry point."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by name."""
        functions = (secret_files, with_checksum, expected_texts, expected_inputs)
        return {function.__name__: function for function in functions}
