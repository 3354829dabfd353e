"""Which suites of `make test-all` a changed path can reach.

The default and the slow tests run on every change of the product. The other suites run only for the code that is
particular to them. `make test-smoke` and the nightly run catch what that misses.
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import cache
from typing import Final

from tests.suite_files import guides_named_in, imported_by, tests_marked

PRODUCT_DIRECTORIES: Final = (
    "broker/",
    "cli/",
    "cloud_coordinator/",
    "device/",
    "gateway/",
    "models/",
    "sdk/",
    "shared/",
)
_BUILD: Final = (
    "Makefile",
    "pyproject.toml",
    "uv.lock",
    "hatch_build.py",
    "tests/editor.py",
    "deploy/requirements/*",
    ".ci/packages",
)
_PRODUCT: Final = (*(f"{directory}*" for directory in PRODUCT_DIRECTORIES), *_BUILD)
_TEST_DATA: Final = (
    "tests/vectors/keras2.*",
    "tests/vectors/loops/*",
    "tests/vectors/model_*",
    "tests/vectors/pruned/*",
    "tests/vectors/task_*",
    "examples/*",
    "deploy/compose/*",
)
_ANY_SUITE: Final = (*_BUILD, *_TEST_DATA)
_PYTHON: Final = (*_PRODUCT, "tests/*", "bench/*", "deploy/*.py", "docs/*.py", "examples/*")

_MODEL_FILES: Final = ("models/assembly/*", "shared/model/*")
_IMPORTER: Final = (
    *_MODEL_FILES,
    "models/importer/*",
    "models/autodiff/*",
    "models/formats.py",
    "models/tflite_source.py",
)
_BUILDER: Final = (
    *_ANY_SUITE,
    *_IMPORTER,
    "models/builder/*",
    "models/export/*",
    "models/zoo/*",
    "models/keras_source.py",
    "models/loader.py",
    "cli/model/command.py",
    "sdk/comparison/compare.py",
    "sdk/models.py",
    "sdk/checks/prepare.py",
    "sdk/run.py",
    "sdk/simulation/rounds.py",
    "sdk/checks/standardize.py",
    "shared/data/formats/python/keras_data.py",
)
_PYTORCH: Final = (
    *_MODEL_FILES,
    "models/pytorch/tensors.py",
    "models/pytorch/module.py",
    "device/training/*",
    "sdk/flower.py",
    "sdk/pytorch.py",
    "shared/data/fitting/tokens.py",
    "shared/data/formats/python/torch_data.py",
)

_JOINING: Final = (
    "broker/*",
    "cli/init/*",
    "cli/join/*",
    "cli/members/invite.py",
    "sdk/client/invite_checks.py",
    "cli/enroller.py",
    "cloud_coordinator/authority/enrollment/*",
    "device/enrollment/*",
    "shared/system/health.py",
    "shared/system/systemd.py",
    "shared/version.py",
)
_IMAGES: Final = ("Dockerfile", ".dockerignore", "LICENSE", "tests/containers/*")
_DEBIAN_PACKAGES: Final = ("deploy/packages/*", "deploy/systemd/*", "LICENSE", "tests/ansible/*")
_CONTAINERS: Final = (*_ANY_SUITE, *_JOINING, *_IMAGES)
_HOSTS: Final = (*_CONTAINERS, *_DEBIAN_PACKAGES, "ansible/*", "deploy/monitoring/*")

_DOCUMENTS: Final = ("docs/*", "mkdocs.yml", "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
_TOOLING: Final = (".ci/*", ".github/*", ".gitignore", ".pre-commit-config.yaml")
_WHOLE_SOURCE: Final = (*_PYTHON, *_IMAGES, *_DOCUMENTS, *_TOOLING, "deploy/*", "ansible/*", "docker-compose.yml")

REACH: Final = {
    "lint": (*_PYTHON, "ansible/*.py", ".gitignore"),
    "types": _PYTHON,
    "docs": (*_PRODUCT, "docs/*", "mkdocs.yml"),
    # test-rest reads the report of test-fresh, so they need the same row.
    "test-fresh": _WHOLE_SOURCE,
    "test-rest": _WHOLE_SOURCE,
    "test-slow": (
        *_PRODUCT,
        *_TEST_DATA,
        "tests/vectors/*",
        "tests/brokers/*",
        "tests/support/macos/*",
        "deploy/*",
        "ansible/*",
        "docker-compose.yml",
        "docs/images/*.svg",
        "docs/reference/*.json",
        "docs/runbooks/*",
        "README.md",
    ),
    # test-tflite-runtime reads the models that test-builder writes, so they need the same rows.
    "test-builder": _BUILDER,
    "test-tflite-runtime": _BUILDER,
    "test-arm": (*_ANY_SUITE, *_IMPORTER, *_DEBIAN_PACKAGES, "device/*", "gateway/*", "shared/*", "tests/arm/*"),
    "test-executors": (
        *_ANY_SUITE,
        "sdk/simulation/*",
        "cloud_coordinator/coordinator/modes/*",
        "cloud_coordinator/coordinator/workers.py",
    ),
    "test-torch": (*_ANY_SUITE, *_PYTORCH),
    # Any line can need a newer Python or library than the oldest supported one.
    "test-wheel": (*_PRODUCT, *_TEST_DATA, "README.md", "LICENSE"),
    "test-containers": (*_CONTAINERS, "docker-compose.yml", "deploy/images", "deploy/monitoring/*"),
    "test-kubernetes": (*_CONTAINERS, "tests/kubernetes/*", "deploy/kubernetes/*"),
    "test-ansible": _HOSTS,
    "test-packages": _HOSTS,
    "test-acceptance": _HOSTS,
    "test-converters": (*_ANY_SUITE, *_IMPORTER, "tests/converters/*"),
}
"""The paths that each suite is run for, in addition to its `TESTS`. A ``*`` also matches slashes."""

_BUILDER_TESTS: Final = (
    ("tensorflow", "tests/**/test_*.py"),
    ("", "tests/models/test_zoo.py"),
    ("", *(f"tests/shared/model/test_{name}.py" for name in ("card", "cases", "frozen_base", "table"))),
    ("", "tests/shared/model/runtime/test_interpreter.py"),
)
TESTS: Final = {
    "test-slow": (("slow", "tests/**/test_*.py"),),
    "test-builder": _BUILDER_TESTS,
    "test-tflite-runtime": _BUILDER_TESTS,
    "test-arm": (("emulated", "tests/arm/test_*.py"),),
    "test-executors": (("slow", "tests/*/*/test_worker*.py"),),
    "test-torch": (("torch", "tests/pytorch/test_*.py"),),
    "test-wheel": (("wheel", "tests/packaging/test_*.py"),),
    "test-containers": (("docker", "tests/containers/test_*.py"),),
    "test-kubernetes": (("docker", "tests/kubernetes/test_*.py"),),
    "test-ansible": (("docker", "tests/ansible/test_*.py"),),
    "test-packages": (("docker", "tests/packages/test_*.py"),),
    "test-acceptance": (("docker", "tests/acceptance/test_*.py"),),
    "test-converters": (("converters", "tests/converters/test_*.py"),),
}
"""The marker and the files of each suite's tests, as in the Makefile. Their helpers and guides reach the suite too."""


def tests_of(suite: str) -> set[str]:
    """Return the test modules of a suite in `TESTS`."""
    return {test for selection in TESTS[suite] for test in tests_marked(*selection)}


@cache
def _own_files(suite: str) -> set[str]:
    files = imported_by(tests_of(suite), within=("tests/", "bench/", "deploy/")) if suite in TESTS else set()
    return files | guides_named_in(files)


def suites_of(path: str) -> set[str]:
    """Return the suites that know a path, which is relative to the repository."""
    listed = {suite for suite, patterns in REACH.items() if any(fnmatchcase(path, pattern) for pattern in patterns)}
    return listed | {suite for suite in TESTS if path in _own_files(suite)}


def reached_suites(paths: Iterable[str]) -> set[str]:
    """Return the suites that these paths can reach. A path that no suite knows reaches every suite."""
    reached: set[str] = set()
    for path in paths:
        reached |= suites_of(path) or set(REACH)
    return reached
