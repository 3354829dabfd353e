"""Covers the rule that every released commit has fixtures, and that none of them ever changes."""

from __future__ import annotations

import shutil

import pytest
from fleetfed_testing.releases import FIXTURE_COMMITS, RELEASED_COMMITS

from fleetfed.shared.version import PREVIOUS_VERSION, VERSION, version_of
from tests.vectors import make_release
from tests.vectors.stored import archive, catalog


def test_no_fixture_has_changed_disappeared_or_appeared():
    assert not catalog.differences(catalog.RELEASES), "restore these files. Only `make fixtures` may add any"


def test_every_released_commit_has_small_fixtures_in_the_order_of_the_releases():
    files = [line.split()[1] for line in (catalog.RELEASES / catalog.SUMS).read_text().splitlines()]
    releases = dict.fromkeys(file.partition("/")[0] for file in files)
    assert list(releases) == ["0.4.0", *FIXTURE_COMMITS], "run `make fixtures`"
    assert set(RELEASED_COMMITS) <= set(FIXTURE_COMMITS)
    assert all((catalog.RELEASES / file).stat().st_size < archive.MAX_BYTES for file in files)


def test_oldest_supported_version_is_that_of_the_previous_release():
    """Between a release's fixtures and the next version number, the previous release is the one before."""
    headings = (
        (catalog.RELEASES / commit / "formats.txt").read_text().partition(",")[0] for commit in RELEASED_COMMITS
    )
    assert max(version for version in map(version_of, headings) if version < version_of(VERSION)) == PREVIOUS_VERSION


@pytest.fixture
def releases(tmp_path):
    return shutil.copytree(catalog.RELEASES, tmp_path / "releases")


def files_in(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_make_fixtures_adds_a_new_release_and_touches_no_other(releases, tmp_path):
    def write(commit):
        (tmp_path / commit).mkdir()
        (tmp_path / commit / "wire.json").write_text("{}")
        return tmp_path / commit

    before = files_in(releases)
    make_release.add_missing(releases, (*FIXTURE_COMMITS, "0123abcd"), write)
    after = files_in(releases)
    assert after.pop("0123abcd/wire.json") == b"{}"
    assert after.pop(catalog.SUMS).startswith(before.pop(catalog.SUMS))
    assert after == before
    assert not catalog.differences(releases)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("damage", "named"),
    [
        (lambda release: (release / "wire.json").write_text("{}"), "wire.json"),
        (lambda release: (release / "wire.json").unlink(), "wire.json"),
        (lambda release: (release / "new.json").touch(), "new.json"),
        (shutil.rmtree, "wire.json"),
    ],
    ids=["changed", "deleted", "unlisted", "release deleted"],
)
def test_make_fixtures_does_not_write_a_damaged_release_again(releases, damage, named):
    damage(releases / FIXTURE_COMMITS[0])
    before = files_in(releases)
    with pytest.raises(SystemExit, match=f"{FIXTURE_COMMITS[0]}/{named}"):
        make_release.add_missing(releases, FIXTURE_COMMITS)
    assert files_in(releases) == before
