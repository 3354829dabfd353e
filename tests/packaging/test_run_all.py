"""Covers `make test-all`: which suites it runs, and what its table says."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import run_all
from tests.changes import changed_paths, snapshot
from tests.run_all import LANES

SUITES = {suite for lane in LANES for suite in lane}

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


def test_changes_include_commits_edits_untracked_files_and_both_names_of_a_rename(repository: Path) -> None:
    git(repository, "mv", "README.md", "moved.md")
    git(repository, "commit", "--message=second")
    (repository / "SECURITY.md").write_text("edited")
    (repository / "néw file").touch()
    changed = changed_paths(repository, "HEAD~", snapshot(repository))
    assert changed == {"README.md", "moved.md", "SECURITY.md", "néw file"}
    assert not git(repository, "diff", "--cached")


@pytest.mark.long_cases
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


def suites_run_by(*arguments):
    for log in run_all.LOGS.glob("*.log"):
        log.unlink()
    run_all.main(list(arguments))
    return {log.stem for log in run_all.LOGS.glob("*.log")}


def commit(repository):
    git(repository, "commit", "--all", "--message=fix")
    return git(repository, "rev-parse", "--short", "HEAD").strip()


def table_of(repository):
    """Return each suite's cells from its minutes on, and the verdict."""
    *rows, last = (repository / "runs" / "test-all.txt").read_text().splitlines()[2:]
    return {row.split()[0]: row.split()[4:] for row in rows if not row.startswith("Only")}, last.partition(".")[0]


@pytest.mark.long
@pytest.mark.needs("make")
def test_fix_after_a_green_run_repeats_only_its_suites_and_the_table_has_each_commit(repository):
    green = git(repository, "rev-parse", "--short", "HEAD").strip()
    assert suites_run_by() == SUITES
    (repository / "SECURITY.md").write_text("edited")
    fixed = commit(repository)
    assert suites_run_by(f"--since={green}") == {"test-fresh", "test-rest"}
    rows, verdict = table_of(repository)
    assert rows == {suite: ["0.0", fixed if suite in ("test-fresh", "test-rest") else green] for suite in SUITES}
    assert verdict == "PASSED"


@pytest.mark.long
@pytest.mark.needs("make")
def test_suite_that_passed_on_uncommitted_files_is_repeated_only_if_a_later_change_reaches_it(repository):
    (repository / "mkdocs.yml").write_text("edited")
    assert "docs" in suites_run_by("--since=HEAD")
    (repository / "SECURITY.md").write_text("edited")
    commit(repository)
    assert suites_run_by("--since=HEAD~") == {"test-fresh", "test-rest"}
    assert table_of(repository)[1] == "PASSED"


@pytest.mark.long
@pytest.mark.needs("make")
def test_table_fails_while_a_result_is_outdated(repository):
    suites_run_by()
    (repository / "mkdocs.yml").write_text("edited")
    suites_run_by("test-fresh", "test-rest")
    rows, verdict = table_of(repository)
    assert ([suite for suite, cells in rows.items() if "outdated:" in cells], verdict) == (["docs"], "FAILED")


@pytest.mark.long
@pytest.mark.needs("make")
def test_failed_suite_is_repeated_even_if_no_change_reaches_it(repository):
    with (repository / "Makefile").open("a") as makefile:
        makefile.write("test-arm: runs/ready\n")
    commit(repository)
    assert run_all.main(["test-arm"]) == 1
    (repository / "runs" / "ready").touch()
    assert suites_run_by("--since=HEAD") == {"test-arm"}
    assert table_of(repository)[1] == "PASSED"


@pytest.mark.needs("make")
def test_interrupted_suite_is_repeated_with_the_one_that_reads_its_files(repository, monkeypatch):
    def interrupt(suite):
        raise KeyboardInterrupt

    suites_run_by("test-tflite-runtime")
    with monkeypatch.context() as patch:
        patch.setattr(run_all, "run", interrupt)
        with pytest.raises(KeyboardInterrupt):
            run_all.main(["test-builder"])
    assert not (repository / "runs" / "test-all.txt").exists()
    assert suites_run_by("--since=HEAD") == {"test-builder", "test-tflite-runtime"}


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
