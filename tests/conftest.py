"""Fixtures for all tests: certificates and real brokers."""

import atexit
import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest
from hypothesis import settings

# Tests are imported by path, so what they share needs a place on the path: a directory that holds nothing else.
sys.path.insert(0, str(Path(__file__).parent / "support"))

# The brokers to test against instead of those that are installed (`brokers/install.sh`), Mosquitto among them.
if "FLEETFED_BROKERS" in os.environ:
    unpacked = Path(os.environ["FLEETFED_BROKERS"]).resolve()
    os.environ |= {"FLEETFED_BROKERS": str(unpacked), "PATH": f"{unpacked}/usr/sbin:{os.environ.get('PATH', '')}"}

from fleetfed_testing.fixtures import (
    any_broker,
    any_plain_broker,
    embedded_broker,
    fleet_pki,
    logging_restored,
    managed_broker,
    miss_once,
    mlflow_uri,
    mosquitto_broker,
    mqtt_versions_forgotten,
    start_any_broker,
)
from fleetfed_testing.programs import pytest_runtest_setup, pytest_terminal_summary

__all__ = [
    "any_broker",
    "any_plain_broker",
    "embedded_broker",
    "fleet_pki",
    "logging_restored",
    "managed_broker",
    "miss_once",
    "mlflow_uri",
    "mosquitto_broker",
    "mqtt_versions_forgotten",
    "pytest_runtest_setup",
    "pytest_terminal_summary",
    "start_any_broker",
]

# Before anything loads numpy: workers and the programs they start share the cores, so pools of threads only get in
# each other's way.
for threads in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"):
    os.environ.setdefault(threads, "1")
# The programs that tests start: each may keep what it compiled for the next, a quarter of the time that starting takes.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# All clones share the tests' models, apart from the developer's own. An empty value turns the cache off for a release.
CACHES = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
os.environ.setdefault("FLEETFED_CACHE", str(CACHES / "fleetfed" / "test-models"))

# A shell starts background jobs with SIGINT ignored. The programs that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Everything that tests write is made durable many thousand times over, which a memory file system does at no cost.
MEMORY = Path("/dev/shm")
if os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > 2 << 30:
    os.environ.setdefault("TMPDIR", str(MEMORY))
    tempfile.tempdir = None

# Commands would find and use the developer's operator.toml. Some modules copy the environment when they are imported.
os.environ.pop("FLEETFED_CONFIG", None)
os.environ["XDG_CONFIG_HOME"] = tempfile.mkdtemp()
atexit.register(shutil.rmtree, os.environ["XDG_CONFIG_HOME"], ignore_errors=True)

# The same examples in every run, and no verdict on how fast a shared machine was just now.
settings.register_profile("fleetfed", derandomize=True, deadline=None)
settings.load_profile("fleetfed")

_DEAR = (
    "integration/",
    "simulation/",
    "cloud_coordinator/coordinator/test_crash.py",
    "sdk/local/",
    "device/agent/test_crashes.py",
)
"""What takes most of the time."""


@pytest.fixture(autouse=True)
def _empty_user_config() -> Iterator[None]:
    """Hide the ``operator.toml`` that another test has installed for the user."""
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", directory)
        yield


@pytest.fixture(autouse=True)
def _signal_mask_restored() -> Iterator[None]:
    """A device that runs in this process blocks SIGTERM. A later test's broker would inherit that, and never stop."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    yield
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


@pytest.fixture
def no_build_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that check or patch the conversion. A cache hit would skip both it and its verification."""
    monkeypatch.setenv("FLEETFED_CACHE", "")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--skip-passed", type=Path, metavar="REPORT", help="deselect what has passed in a JUnit report")


def _deselect_passed(config: pytest.Config, items: list[pytest.Item], report: Path) -> None:
    passed = set()
    for case in ElementTree.parse(report).iter("testcase"):
        if not any(child.tag in ("skipped", "failure", "error") for child in case):
            passed.add((case.get("classname"), case.get("name")))
    kept, deselected = [], []
    for item in items:
        file, _, name = item.nodeid.partition("::")
        if (file.removesuffix(".py").replace("/", "."), name) in passed:
            deselected.append(item)
        else:
            kept.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = kept


def _mark_long_cases(items: list[pytest.Item]) -> None:
    seen = set()
    for item in items:
        if item.get_closest_marker("long_cases"):
            function = item.nodeid.partition("[")[0]
            if function in seen:
                item.add_marker(pytest.mark.long)
            seen.add(function)


# This must run before pytest selects the tests by their markers.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _mark_long_cases(items)
    report = config.getoption("--skip-passed")
    if report is not None and report.exists():
        _deselect_passed(config, items, report)
    # A slow test at the end would keep the other workers waiting.
    if "PYTEST_XDIST_WORKER" in os.environ:
        items.sort(key=lambda item: not item.nodeid.removeprefix("tests/").startswith(_DEAR))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, which would scan the growing heap again and again while tests are imported."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keep the modules and tests, which live until the end, out of every later garbage collection."""
    gc.collect()
    gc.freeze()
    # Hypothesis cannot see that a frozen module refers to its random generator.
    session.config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


@pytest.fixture
def no_umask() -> Iterator[None]:
    """Leave the permissions of new files to the code that creates them."""
    previous = os.umask(0)
    yield
    os.umask(previous)
