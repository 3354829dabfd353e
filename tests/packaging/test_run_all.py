"""Covers `make test-all`: which suites it selects, and what its table says."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import run_all
from tests.reach import REACH, changed_paths, reached_suites, suites_of
from tests.run_all import LANES, ROOT

SUITES = {suite for lane in LANES for suite in lane}
OWN_TESTS = {
    "test-arm": "tests/arm/*.py",
    "test-executors": "tests/*/*/test_worker*.py",
    "test-torch": "tests/pytorch/*.py",
    "test-wheel": "tests/packaging/test_unlocked.py",
    "test-containers": "tests/containers/*.py",
    "test-kubernetes": "tests/kubernetes/*.py",
    "test-ansible": "tests/ansible/*.py",
    "test-packages": "tests/packages/*.py",
    "test-acceptance": "tests/acceptance/*.py",
    "test-converters": "tests/converters/*.py",
}
"""The suites that do not collect all tests."""

pytestmark = pytest.mark.needs("git")


def git(repository: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    return subprocess.run([*command, *arguments], cwd=repository, capture_output=True, text=True, check=True).stdout


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A repository with one commit, in which every suite runs one passing test."""
    report = '<testsuite><testcase name="test_a"/></testsuite>'
    (tmp_path / "Makefile").write_text(f"{' '.join(SUITES)}:\n\techo '{report}' > runs/test-all/$@.xml\n")
    (tmp_path / ".gitignore").write_text("runs\n")
    for name in ("mkdocs.yml", "README.md", "SECURITY.md"):
        (tmp_path / name).write_text(name)
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "--message=first")
    monkeypatch.setattr(run_all, "ROOT", tmp_path)
    monkeypatch.setattr(run_all, "LOGS", tmp_path / "runs" / "test-all")
    return tmp_path


def test_table_has_a_row_for_every_suite() -> None:
    assert set(REACH) == SUITES


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="the source archive is not a repository")
def test_table_knows_every_tracked_path() -> None:
    assert not [path for path in git(ROOT, "ls-files").splitlines() if not suites_of(path)]


@pytest.mark.parametrize("suite", OWN_TESTS)
def test_row_matches_every_module_that_its_tests_import(suite: str) -> None:
    files = list(ROOT.glob(OWN_TESTS[suite]))
    assert files
    for file in files:
        assert suite in suites_of(str(file.relative_to(ROOT)))
        modules = re.findall(r"^\s*(?:from|import) ((?:tests|bench|deploy)\.[\w.]+)", file.read_text(), re.MULTILINE)
        for path in (ROOT / module.replace(".", "/") for module in modules):
            imported = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
            if imported.exists() and imported not in files:
                files.append(imported)


@pytest.mark.parametrize("path", ["new/file.py", "shared/errors.py", "uv.lock"])
def test_unknown_path_or_product_change_reaches_every_suite(path: str) -> None:
    assert reached_suites(["CHANGELOG.md", path]) == SUITES


def test_changes_include_commits_edits_untracked_files_and_both_names_of_a_rename(repository: Path) -> None:
    git(repository, "mv", "README.md", "moved.md")
    git(repository, "commit", "--message=second")
    (repository / "SECURITY.md").write_text("edited")
    (repository / "néw file").touch()
    assert changed_paths(repository, "HEAD~") == {"README.md", "moved.md", "SECURITY.md", "néw file"}


@pytest.mark.parametrize("commit", ["missing", "README.md", "--cached", ""])
@pytest.mark.usefixtures("repository")
def test_unknown_commit_is_an_error(commit: str) -> None:
    with pytest.raises(SystemExit, match=f"cannot list the changes since '{commit}'"):
        run_all.main([f"--since={commit}"])


@pytest.mark.needs("make")
def test_run_since_a_commit_passes_without_the_suites_that_are_not_reached(repository: Path) -> None:
    (repository / "mkdocs.yml").write_text("edited")
    assert run_all.main(["--since=HEAD"]) == 0
    reached = {"docs", "test-fresh", "test-rest"}
    assert {log.stem for log in run_all.LOGS.glob("*.log")} == reached
    table = (repository / "runs" / "test-all.txt").read_text()
    assert set(re.findall(r"(\S+) +not reached", table)) == SUITES - reached
    assert table.splitlines()[-1].startswith("PASSED")


@pytest.mark.needs("make")
def test_table_fails_while_a_reached_suite_has_not_run(repository: Path) -> None:
    (repository / "mkdocs.yml").write_text("edited")
    assert run_all.main(["--since=HEAD", "docs"]) == 0
    assert (repository / "runs" / "test-all.txt").read_text().splitlines()[-1].startswith("FAILED")


@pytest.mark.long
@pytest.mark.needs("make")
def test_interrupted_test_does_not_count_as_passed(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (repository / "test_a.py").write_text("def test_a():\n    raise KeyboardInterrupt\n")
    (repository / "Makefile").write_text(f"test-slow:\n\t{sys.executable} -m pytest -p pytest_timeout test_a.py\n")
    assert run_all.main(["test-slow"]) == 1
    assert "KeyboardInterrupt" in (run_all.LOGS / "test-slow.log").read_text()
    result = run_all.Result.load("test-slow")
    assert (result.passed, result.failed) == (0, 1)
