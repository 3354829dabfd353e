"""What may enter a unit. `tests/ansible/test_join.py` lets systemd read such units."""

from pathlib import Path

import pytest

from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared.errors import ConfigError

ABSENT = Path("/var/lib/absent/fleetfed-coordinator")


@pytest.mark.long_cases
@pytest.mark.parametrize("character", list("\r\n\0\t\x85\u2028\\\"'%$:;#"))
def test_a_path_with_systemds_syntax_is_rejected(character: str) -> None:
    for settings in ({"validation": {"path": f"/home/a{character}b/x"}}, {"storage": {"blobs": f"/srv/a{character}b"}}):
        with pytest.raises(ConfigError, match="a systemd unit cannot name"):
            render_unit(LocalService("coordinator", ABSENT), settings)


@pytest.mark.parametrize("store", ["/", "/etc", "file:///usr/bin", "/srv", "/srv/../etc", "/var/lib/fleetfed/enroller"])
def test_a_store_cannot_make_a_system_directory_writable(store: str) -> None:
    with pytest.raises(ConfigError, match="may write only"):
        render_unit(LocalService("coordinator", ABSENT), {"storage": {"blobs": store}})


def test_ordinary_paths_are_let_through() -> None:
    settings = {"validation": {"path": "/home/josé/my data/x.npz"}, "storage": {"blobs": "file:///mnt/fleet"}}
    lines = render_unit(LocalService("coordinator", ABSENT), settings).split("\n")
    assert {'BindReadOnlyPaths="-/home/josé/my data"', "ReadWritePaths=/mnt/fleet"} <= set(lines)


def test_a_symlink_in_the_services_directory_mounts_nothing(tmp_path: Path) -> None:
    (tmp_path / "data").symlink_to("/home/alice")
    assert "alice" not in render_unit(LocalService("device", tmp_path), {"data": {"path": "data/x.npz"}})


@pytest.mark.parametrize("name", ["device", "coordinator"])
def test_unit_hides_other_processes_but_not_the_processor(name: str) -> None:
    unit = render_unit(LocalService(name, ABSENT), {})
    assert "ProtectProc=invisible" in unit
    assert "ProcSubset" not in unit
