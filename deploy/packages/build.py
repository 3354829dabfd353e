"""Lay out each package, and let dpkg-deb pack it.

Every package unpacks into ``/opt/fleetfed/unpacked``, from which nothing runs.
``files/postinst`` makes a release of it.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from deploy.packages import bundle, catalog, depends
from deploy.packages.bundle import STANDARD_LIBRARY, Component
from deploy.packages.catalog import PYTHON, serial
from fleetfed.cli.join.services import SERVERS_AND_DEVICE
from fleetfed.cli.join.unit import render_boot
from fleetfed.shared.system import layout

_FILES: Final = catalog.HERE / "files"
_SITE: Final = f"{STANDARD_LIBRARY}/site-packages"
_EPOCH: Final = "1700000000"
_PROGRAMS: Final = {"fleetfed": "cli", "fleetfed-device": "device", "fleetfed-gateway": "gateway"}
_LAUNCHER: Final = """\
#!/bin/sh
# The real path keeps a running program on its release during an upgrade.
exec "$(dirname "$(readlink -f "$0")")/python3" -P -m fleetfed.{module} "$@"
"""
_SUMMARIES: Final = {
    "runtime": "Python and the libraries of devices and gateways",
    "server": "libraries of the coordinator, the hub and the operator's commands",
}


@dataclass
class _Draft:
    """A package under construction: its file tree, its control fields, and what it bundles."""

    root: Path
    fields: dict[str, str] = field(default_factory=dict)
    components: list[Component] = field(default_factory=list)

    @property
    def release(self) -> Path:
        return self.root / "opt/fleetfed/unpacked"


def build_libraries(name: str, architecture: str, out: Path, *, fast: bool = False) -> Path:
    """Return the file of a library package in ``out``, and build it unless it exists. ``fast`` compresses less."""
    file = out / f"fleetfed-{name}_{serial(name)}_{architecture}.deb"
    if file.exists():
        return file
    summary = _SUMMARIES.get(name, f"libraries of the extra {name}")
    with _package(file, summary, fast=fast) as draft:
        site = draft.release / _SITE
        if name == "runtime":
            _add_interpreter(draft, architecture)
            # Python reads these files in alphabetical order, so the owner's libraries replace none of the locked ones.
            # Root ignores them, because a copied directory often still belongs to a user.
            _write(
                site / "owner.pth",
                f"import os, sys; os.geteuid() and sys.path.append('{layout.LIBRARIES_DIRECTORY}')\n",
            )
        else:
            draft.fields["Depends"] = f"fleetfed-{catalog.base_of(name)}"
            # Two extras may need the same library, and dpkg lets only one package own a path.
            _write(site / f"extra-{name}.pth", f"../../extras/{name}\n")
            site = draft.release / "lib/extras" / name
        draft.components += bundle.add_wheels(site, catalog.requirements(name, architecture), architecture)
        depends.check(file.name, draft.root, catalog.SYSTEM_LIBRARIES[architecture])
        bundle.compile_sources(draft.release)
        _write(draft.release / "parts" / name, f"{file.stem}\n")
    return file


def _add_interpreter(draft: _Draft, architecture: str) -> None:
    system_libraries = catalog.SYSTEM_LIBRARIES[architecture]
    if architecture != "armhf":
        draft.components += bundle.add_python(draft.release, architecture)
        draft.fields["Depends"] = system_libraries
        return
    _link(draft.release / "bin/python3", f"/usr/bin/python{PYTHON}")
    _write(draft.release / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
    _write(draft.release / _SITE / "debian.pth", "/usr/lib/python3/dist-packages\n")
    draft.fields["Depends"] = ", ".join([system_libraries, f"python{PYTHON}", *catalog.FROM_DEBIAN.values()])


def build_code(source: Path, version: str, out: Path, *, fast: bool = False) -> Path:
    """Build the package ``fleetfed`` from a source tree; return its file."""
    file = out / f"fleetfed_{version}_all.deb"
    with _package(file, "federated learning for fleets of IoT devices over MQTT", fast=fast) as draft:
        _add_wheel(source, draft.release / _SITE)
        # Operators must be able to tell two builds apart during a rollout.
        stamped = draft.release / _SITE / "fleetfed/shared/version.py"
        stamped.write_text(re.sub(r'VERSION = ".*"', f'VERSION = "{version}"', stamped.read_text()))
        # Servers compile these when they install, which saves each device a third of an upgrade's download.
        bundle.compile_sources(draft.release, exclude="/site-packages/fleetfed/(cloud_coordinator|models|sdk)/")
        _write(draft.release / "parts/code", f"{file.stem}\n")
        # A unit cannot name a path with a tilde.
        _write(draft.release / "VERSION", f"{version.replace('~', '-')}\n")
        for program, module in _PROGRAMS.items():
            _write(draft.release / "bin" / program, _LAUNCHER.format(module=module), mode=0o755)
            _link(draft.root / "usr/bin" / program, f"{layout.CURRENT_RELEASE_LINK}/bin/{program}")
        _add_system_files(draft.root)
        draft.fields["Depends"] = f"fleetfed-runtime (= {serial('runtime')}), systemd"
        optional = [name for name in catalog.LIBRARIES if name != "runtime"]
        others = [f"fleetfed-{name} (<< {serial(name)}), fleetfed-{name} (>> {serial(name)})" for name in optional]
        draft.fields["Breaks"] = ", ".join(others)
        draft.fields["Suggests"] = "ca-certificates, tpm2-tools"
    return file


def _add_wheel(source: Path, site: Path) -> None:
    """Unpack FleetFed's own wheel."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={directory}"]
        subprocess.run(command, cwd=source, check=True, env=os.environ | {"HATCH_QUIET": "1"})
        (wheel,) = Path(directory).glob("*.whl")
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(site)


def _add_system_files(root: Path) -> None:
    """Add all that `fleetfed join` could not write to a read-only root, and the maintainer scripts."""
    units = root / "usr/lib/systemd/system"
    _write(units / "fleetfed.service", render_boot([f"{layout.CURRENT_RELEASE_LINK}/bin/fleetfed"]))
    _link(units / "multi-user.target.wants/fleetfed.service", "../fleetfed.service")
    accounts = [
        f'u fleetfed-{name} - "FleetFed {name}" {layout.STATE_DIRECTORY / name}\n' for name in SERVERS_AND_DEVICE
    ]
    _write(root / "usr/lib/sysusers.d/fleetfed.conf", "".join(accounts))
    for script in ("postinst", "prerm", "postrm"):
        _write(root / "DEBIAN" / script, (_FILES / script).read_text(), mode=0o755)
    _write(root / "DEBIAN/triggers", "interest-noawait /opt/fleetfed/unpacked\n")


def build_hub(out: Path) -> Path:
    """Build the package that only depends on what a hub needs; return its file."""
    file = out / "fleetfed-hub_1_all.deb"
    with _package(file, "everything that a hub needs") as draft:
        draft.fields["Depends"] = "fleetfed, fleetfed-server, mosquitto (>= 2.0)"
    return file


@contextmanager
def _package(file: Path, summary: str, *, fast: bool = False) -> Iterator[_Draft]:
    """Provide an empty draft, and then pack it into ``NAME_VERSION_ARCHITECTURE.deb``."""
    name, version, architecture = file.stem.split("_")
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=file.parent, prefix=".") as directory:
        draft = _Draft(Path(directory, "root"))
        yield draft

        documents = draft.root / "usr/share/doc" / name
        if draft.components:
            listed = "".join("\t".join(each) + "\n" for each in sorted(draft.components))
            _write(documents / "copyright", (_FILES / "copyright").read_text() + listed)
        else:
            _write(documents / "copyright", (catalog.ROOT / "LICENSE").read_text())
        size = sum(path.lstat().st_size for path in draft.root.rglob("*") if not path.is_dir())
        fields = {"Package": name, "Version": version, "Architecture": architecture, "Installed-Size": size // 1024}
        fields |= {"Maintainer": "The FleetFed authors", "Section": "net", "Priority": "optional", **draft.fields}
        fields["Description"] = f"FleetFed: {summary}"
        _write(draft.root / "DEBIAN/control", "".join(f"{key}: {value}\n" for key, value in fields.items()))

        subprocess.run(["chmod", "-R", "u+w,a+rX,go-w,a-s", draft.root], check=True)
        # Debian 11's dpkg cannot read zstd.
        compression = ["-Zgzip", "-z1"] if fast else ["-Zxz"]
        packed = Path(directory, file.name)
        command = ["dpkg-deb", "--root-owner-group", *compression, "--build", str(draft.root), str(packed)]
        # With a fixed time, another build of an unchanged package has the same bytes.
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=os.environ | {"SOURCE_DATE_EPOCH": _EPOCH})
        shutil.move(packed, file)


def _write(path: Path, text: str, *, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def _link(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
