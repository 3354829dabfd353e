"""Covers which libraries each Debian package bundles."""

from __future__ import annotations

import re
from typing import Any

import pytest
import yaml

from deploy.packages import catalog
from deploy.packages.__main__ import make_parser
from fleetfed.shared.system import extras, layout


@pytest.mark.parametrize("name", catalog.LIBRARIES)
@pytest.mark.long
def test_library_package_has_a_version_for_its_locked_content_and_hashes_for_all_of_it(name: str) -> None:
    assert catalog.serial(name) >= 1
    lines = catalog.requirements(name, "arm64")
    assert lines
    assert all("--hash=sha256:" in line for line in lines)


@pytest.mark.long
def test_changed_content_without_a_new_version_stops_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "RECIPE", -1)
    with pytest.raises(SystemExit, match="make lock"):
        catalog.serial("runtime")


def test_missing_extra_names_its_package_in_a_packaged_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "is_packaged", lambda: True)
    for name in (*catalog.DATA_EXTRAS, *catalog.SERVER_EXTRAS):
        assert f"package fleetfed-{name}," in extras.how_to_install(name)
    assert "into /var/lib/fleetfed/libraries," in extras.how_to_install("torch")


def test_documented_build_has_every_optional_package_that_ansible_installs_by_default() -> None:
    variables: dict[str, Any] = {}
    for name in ("roles/common/defaults/main.yml", "inventories/example/group_vars/all.yml"):
        variables |= yaml.safe_load((catalog.ROOT / "ansible" / name).read_text())
    needed = {*variables["common_coordinator_extras"], *variables["common_data_extras"]}
    builds = re.findall(r'make packages(?: ARGS="(.*?)")?', (catalog.ROOT / "docs/how-to/ansible.md").read_text())
    assert builds
    for arguments in builds:
        options = make_parser().parse_args(arguments.split())
        assert needed <= set(options.extras)
        assert options.out.name == variables["common_packages"].rpartition("/")[2]
