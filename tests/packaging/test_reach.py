"""Covers which suites a change selects: all that run the changed file, and few others."""

import fnmatch
import re
import subprocess
from pathlib import Path

import pytest

from tests import reach
from tests.reach import PRODUCT_DIRECTORIES, REACH, TESTS, reached_suites, suites_of
from tests.run_all import LANES, ROOT
from tests.suite_files import imported_by

SUITES = {suite for lane in LANES for suite in lane}
BUILDER = {"test-builder", "test-tflite-runtime"}
HOSTS = {"test-ansible", "test-packages", "test-acceptance"}
CONTAINERS = {"test-containers", "test-kubernetes"}
SUITE_BY_LIBRARY = {"tensorflow": "test-builder", "keras": "test-builder", "torch": "test-torch", "flwr": "test-torch"}
"""Only these suites have the library, so no other one runs a file that imports it."""


@pytest.fixture(scope="module")
def product():
    paths = (path for directory in PRODUCT_DIRECTORIES for path in (ROOT / directory).rglob("*.py"))
    return sorted(str(path.relative_to(ROOT)) for path in paths)


def test_table_has_a_row_for_every_suite():
    assert set(REACH) == SUITES


@pytest.mark.long
@pytest.mark.needs("git")
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="the source archive is not a repository")
def test_table_knows_every_tracked_path_and_no_other():
    tracked = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    assert not [path for path in tracked if not suites_of(path)]
    assert not {pattern for row in REACH.values() for pattern in row if not fnmatch.filter(tracked, pattern)}


@pytest.mark.long
def test_every_product_file_reaches_a_suite_whose_tests_import_it(product):
    tests = {suite: reach.tests_of(suite) for suite in TESTS}
    modules = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")}
    # A module with `pytestmark` may have no default test at all.
    heavy = {test for files in tests.values() for test in files if "\npytestmark" in (ROOT / test).read_text()}
    tests["test-rest"] = modules - heavy
    imported = {suite: imported_by(files, within=("tests/", *PRODUCT_DIRECTORIES)) for suite, files in tests.items()}
    assert not [path for path in product if not any(path in imported.get(suite, ()) for suite in suites_of(path))]


def test_every_product_file_that_needs_a_framework_reaches_the_suite_that_has_it(product):
    statement = re.compile(rf"^ *(?:import|from) ({'|'.join(SUITE_BY_LIBRARY)})\b", re.MULTILINE)
    needs = {
        (path, SUITE_BY_LIBRARY[name]) for path in product for name in statement.findall((ROOT / path).read_text())
    }
    assert {suite for _, suite in needs} == {"test-builder", "test-torch"}
    assert not [(path, suite) for path, suite in needs if suite not in suites_of(path)]


@pytest.mark.long
@pytest.mark.parametrize("suite", TESTS)
def test_suite_is_reached_by_its_tests_and_by_the_modules_that_they_are_named_after(suite):
    tests = reach.tests_of(suite)
    assert tests
    subjects = {test.removeprefix("tests/").replace("/test_", "/") for test in tests}
    assert not [path for path in tests | subjects if (ROOT / path).exists() and suite not in suites_of(path)]


@pytest.mark.long_cases
def test_every_test_module_that_imports_tensorflow_reaches_the_builders_suite():
    statement = re.compile(
        r"^ *(?:import|from) (?:tensorflow|keras)\b|importorskip\(.(?:tensorflow|keras)", re.MULTILINE
    )
    paths = [path for path in ROOT.glob("tests/models/**/test_*.py") if statement.search(path.read_text())]
    assert paths
    assert not [path for path in paths if "test-builder" not in suites_of(str(path.relative_to(ROOT)))]


@pytest.mark.parametrize("suite", TESTS)
def test_table_has_the_test_modules_that_the_makefile_names(suite):
    (recipe,) = re.findall(rf"^{suite}: (?!export).*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    tests = reach.tests_of(suite)
    for named in re.findall(r"(?<= )tests/\S+|(?<=\t)tests/\S+", recipe):
        assert any(Path(test).is_relative_to(named) for test in tests), named


@pytest.mark.parametrize(
    ("path", "reached", "spared"),
    [
        ("cloud_coordinator/coordinator/release/log.py", {"test-rest", "test-slow"}, BUILDER | HOSTS | CONTAINERS),
        ("shared/data/formats/csv_rows.py", {"test-rest", "test-slow", "test-arm"}, BUILDER | HOSTS),
        ("models/importer/trainable.py", BUILDER | {"test-converters", "test-arm"}, HOSTS),
        ("models/autodiff/convolutions.py", BUILDER | {"test-converters", "test-arm"}, HOSTS),
        ("cli/join/command.py", HOSTS | CONTAINERS, BUILDER),
        ("ansible/galaxy.yml", HOSTS, BUILDER | CONTAINERS),
        ("tests/support/fleetfed_testing/keras_models.py", BUILDER, HOSTS),
        ("tests/support/fleetfed_testing/operator_cases.py", BUILDER, HOSTS),
        ("tests/models/builder/rules/test_windows.py", BUILDER, HOSTS),
        ("docs/how-to/convert.md", {"docs", "test-converters"}, BUILDER | HOSTS),
        ("docs/tutorials/raspberry-pi.md", {"test-acceptance"}, BUILDER | {"test-ansible"}),
        ("docs/concepts/decisions.md", {"docs"}, set(TESTS)),
        ("uv.lock", SUITES, set()),
        ("new/file.py", SUITES, set()),
    ],
)
def test_change_reaches_only_the_suites_that_it_can_break(path, reached, spared):
    assert reached_suites([path]) & (reached | spared) == reached
