"""Covers which libraries each Debian package bundles."""

from __future__ import annotations

import pytest

from deploy.packages import catalog
from fleetfed.shared.system import extras, layout


@pytest.mark.parametrize("name", catalog.LIBRARIES)
def test_library_package_has_a_version_for_its_locked_content_and_hashes_for_all_of_it(name: str) -> None:
    assert catalog.serial(name) >= 1
    lines = catalog.requirements(name, "arm64")
    assert lines
    assert all("--hash=sha256:" in line for line in lines)


def test_changed_content_without_a_new_version_stops_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "RECIPE", -1)
    with pytest.raises(SystemExit, match="make lock"):
        catalog.serial("runtime")


def test_missing_extra_names_its_package_in_a_packaged_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "is_packaged", lambda: True)
    for name in (*catalog.DATA_EXTRAS, *catalog.SERVER_EXTRAS):
        assert f"package fleetfed-{name}," in extras.how_to_install(name)
    assert extras.how_to_install("torch").endswith("/var/lib/fleetfed/libraries")
