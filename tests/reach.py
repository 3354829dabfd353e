"""Which suites of `make test-all` a changed path can reach."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

_BUILD: Final = (
    "Makefile",
    "pyproject.toml",
    "uv.lock",
    "hatch_build.py",
    "tests/editor.py",
    "deploy/requirements/*",
    ".ci/packages",
)
_PACKAGES: Final = (
    "broker/*",
    "cli/*",
    "cloud_coordinator/*",
    "device/*",
    "gateway/*",
    "models/*",
    "sdk/*",
    "shared/*",
)
# The packages are not told apart, because the command `fleetfed` and the simulation import nearly all of them.
_PRODUCT: Final = (*_PACKAGES, *_BUILD)
# The shared helpers read the vectors, the examples' models and the digits of the Compose fleet.
_ANY_TEST: Final = (
    *_PRODUCT,
    "tests/conftest.py",
    "tests/support/*",
    "tests/vectors/*",
    "examples/*",
    "deploy/compose/*",
)
_IMAGES: Final = ("Dockerfile", ".dockerignore", "LICENSE", "tests/containers/*")
_DEBIAN_PACKAGES: Final = ("deploy/packages/*", "deploy/systemd/*", "LICENSE", "tests/packages/*", "tests/ansible/*")
_HOSTS: Final = (*_ANY_TEST, *_IMAGES, *_DEBIAN_PACKAGES, "ansible/*", "deploy/monitoring/*")
_PYTHON: Final = (*_PRODUCT, "tests/*", "bench/*", "deploy/*.py", "docs/*.py", "examples/*")
# These suites collect all of tests/, and their tests follow the guides and check the deployment files.
_ALL_TESTS: Final = (*_ANY_TEST, "tests/*", "bench/*", "deploy/*", "docs/*", "README.md")
_DOCUMENTS: Final = ("mkdocs.yml", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
_TOOLING: Final = (".ci/*", ".github/*", ".gitignore", ".pre-commit-config.yaml")
_WHOLE_SOURCE: Final = (*_ALL_TESTS, *_IMAGES, *_DOCUMENTS, *_TOOLING, "ansible/*", "docker-compose.yml")

REACH: Final = {
    "lint": (*_PYTHON, "ansible/*.py", ".gitignore"),
    "types": _PYTHON,
    "docs": (*_PRODUCT, "docs/*", "mkdocs.yml"),
    # test-rest reads the report of test-fresh, so they need the same row.
    "test-fresh": _WHOLE_SOURCE,
    "test-rest": _WHOLE_SOURCE,
    "test-slow": (*_ALL_TESTS, "ansible/*"),
    # test-tflite-runtime reads the models that test-builder writes, so they need the same row.
    "test-builder": _ALL_TESTS,
    "test-tflite-runtime": _ALL_TESTS,
    "test-arm": (*_ANY_TEST, *_DEBIAN_PACKAGES, "tests/arm/*"),
    "test-executors": (*_ANY_TEST, "tests/sdk/simulation/*", "tests/cloud_coordinator/*"),
    "test-torch": (
        *_ANY_TEST,
        "tests/pytorch/*",
        "tests/shared/data/*",
        "bench/*",
        "docs/how-to/*",
        "docs/tutorials/*",
    ),
    "test-wheel": (*_ANY_TEST, "tests/packaging/*", "docs/tutorials/*", "README.md", "LICENSE"),
    "test-containers": (*_ANY_TEST, *_IMAGES, "docker-compose.yml", "deploy/images", "deploy/monitoring/*"),
    "test-kubernetes": (*_ANY_TEST, *_IMAGES, "tests/kubernetes/*", "deploy/kubernetes/*"),
    "test-ansible": (*_HOSTS, "docs/how-to/sites.md"),
    "test-packages": (*_HOSTS, "docs/how-to/packages.md"),
    "test-acceptance": (*_HOSTS, "tests/acceptance/*", "docs/how-to/*", "docs/tutorials/*"),
    "test-converters": (*_ANY_TEST, "tests/converters/*", "docs/how-to/convert.md"),
}
"""The paths that each suite imports, runs or reads. A ``*`` also matches slashes."""


def suites_of(path: str) -> set[str]:
    """Return the suites whose rows match a path, which is relative to the repository."""
    return {suite for suite, patterns in REACH.items() if any(fnmatchcase(path, pattern) for pattern in patterns)}


def reached_suites(paths: Iterable[str]) -> set[str]:
    """Return the suites that these paths can reach. A path that no row knows reaches every suite."""
    reached: set[str] = set()
    for path in paths:
        reached |= suites_of(path) or set(REACH)
    return reached


def changed_paths(repository: Path, commit: str) -> set[str]:
    """Return the paths that differ from a commit, including untracked files and both names of a renamed one.

    Raises:
        ValueError: git does not know the commit, or cannot read the repository.
    """

    def git(*arguments: str) -> list[str]:
        done = subprocess.run(["git", *arguments], cwd=repository, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ValueError(
                f"cannot list the changes since {commit!r}: {done.stderr.strip()}. Set SINCE to a commit from `git log`"
            )
        return done.stdout.split("\0")[:-1]

    tracked = git("diff", "--name-only", "--no-renames", "-z", "--end-of-options", f"{commit}^{{commit}}", "--")
    untracked = git("ls-files", "--others", "--exclude-standard", "-z")
    return {*tracked, *untracked}
