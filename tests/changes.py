"""Ask git what has changed, for `make test-all`."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path


def _git(repository: Path, *arguments: str, **variables: str) -> str:
    command = ["git", *arguments]
    done = subprocess.run(
        command, cwd=repository, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ValueError(done.stderr.strip())
    return done.stdout


def snapshot(repository: Path) -> str:
    """Return the id of a git tree with the files as they are now, including untracked ones. Nothing is staged.

    Raises:
        ValueError: git cannot read the repository.
    """
    with tempfile.TemporaryDirectory() as directory:
        index = str(Path(directory, "index"))
        _git(repository, "read-tree", "HEAD", GIT_INDEX_FILE=index)
        _git(repository, "add", "--all", GIT_INDEX_FILE=index)
        return _git(repository, "write-tree", GIT_INDEX_FILE=index).strip()


def describe(repository: Path, tree: str) -> str:
    """Return the short name of the checked-out commit, followed by ``-dirty`` if a `snapshot` differs from it."""
    commit = _git(repository, "rev-parse", "--short", "HEAD").strip()
    return f"{commit}-dirty" if changed_paths(repository, commit, tree) else commit


def changed_paths(repository: Path, old: str, new: str) -> set[str]:
    """Return the paths that differ between two commits or snapshots, with both names of a renamed file.

    Raises:
        ValueError: git does not know one of them.
    """
    trees = (f"{name}^{{tree}}" for name in (old, new))
    listed = _git(repository, "diff", "--name-only", "--no-renames", "-z", "--end-of-options", *trees, "--")
    return set(listed.split("\0")[:-1])
