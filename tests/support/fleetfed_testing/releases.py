"""The released commits, and their code, which tests and `make fixtures` run beside today's."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
RELEASED_COMMITS = ("9b17bace", "27eb084d", "2f5a3c3a")
"""Oldest first."""
PREVIOUS_RELEASE = RELEASED_COMMITS[-1]
UNSUPPORTED_RELEASE = RELEASED_COMMITS[-2]
"""Its members join no round, but still get releases and renewals."""
FIXTURE_COMMITS = ("9b17bace", "27eb084d", "ab995fc5", "2f5a3c3a", "39a71237")
"""The commits with fixtures in ``tests/vectors/releases``, oldest first."""
_PACKAGES = ("broker", "cli", "cloud_coordinator", "device", "gateway", "models", "sdk", "shared")


def check_out(commit: str, directory: Path) -> dict[str, str]:
    """Unpack a commit's files into a directory, and return the environment variables with which Python runs its code.

    That includes the commit's own ``fleetfed_testing``. The libraries are those of the running Python.
    """
    done = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        raise RuntimeError(
            f"cannot read commit {commit}: {done.stderr.decode().strip()}. "
            "Use a clone with the whole history, or run `git fetch --unshallow`"
        )
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(directory)
    package = directory / "installed" / "fleetfed"
    package.mkdir(parents=True)
    for name in _PACKAGES:
        (package / name).symlink_to(directory / name)
    (package / "__init__.py").symlink_to(directory / "sdk" / "exports.py")
    paths = (package.parent, directory / "tests" / "support")
    return {"PYTHONPATH": os.pathsep.join(map(str, paths)), "OPENBLAS_NUM_THREADS": "1"}
