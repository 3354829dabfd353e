"""Build the Debian packages into dist/ARCHITECTURE. Library packages that are up to date stay as they are."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from deploy.packages import build, catalog
from fleetfed.shared.version import VERSION

_INSTALL_MB: Final = 60
_UPGRADE_MB: Final = 3.5


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of ``ARGS``."""
    parser = argparse.ArgumentParser(
        prog="make packages", description=__doc__, epilog='example: make packages ARGS="--arch arm64 --extras images"'
    )
    extras = catalog.DATA_EXTRAS + catalog.SERVER_EXTRAS
    add = parser.add_argument
    add("--arch", nargs="+", choices=catalog.MACHINES, default=catalog.MACHINES, help="default: all")
    add("--extras", nargs="*", choices=extras, default=extras, help="the optional packages (default: all)")
    add("--release", action="store_true", help=f"use the version {VERSION}, without the time of the build")
    add("--fast", action="store_true", help="compress less, for a trial")
    add("--out", type=Path, default=Path("dist"), metavar="DIRECTORY", help="default: dist")
    return parser


def main() -> None:
    """Run the command line."""
    options = make_parser().parse_args()
    if not shutil.which("dpkg-deb"):
        sys.exit("cannot build packages: dpkg-deb is missing. Use Debian or Ubuntu, or install the package dpkg")

    version = VERSION
    if not options.release:
        # apt ignores another build of the same version. With the tilde, the release is newer than all such builds.
        version += time.strftime("~%Y%m%d%H%M%S", time.gmtime())
    with tempfile.TemporaryDirectory() as directory:
        code = build.build_code(catalog.ROOT, version, Path(directory), fast=options.fast)
        for architecture in options.arch:
            out = options.out / architecture
            out.mkdir(parents=True, exist_ok=True)
            _keep(Path(shutil.copy(code, out)))
            available = catalog.libraries_of(architecture)
            for name in ("runtime", "server", *options.extras):
                if name in available:
                    _keep(build.build_libraries(name, architecture, out, fast=options.fast))
            if "server" in available:
                _keep(build.build_hub(out))
            if not options.fast:
                _check_download(code, build.build_libraries("runtime", architecture, out))


def _check_download(code: Path, runtime: Path) -> None:
    """Print what a device downloads beside the limits, and exit if it is more."""
    upgrade = code.stat().st_size / 1e6
    install = upgrade + runtime.stat().st_size / 1e6
    print(f"Device: {install:.1f} MB to install (limit {_INSTALL_MB}), {upgrade:.1f} to upgrade (limit {_UPGRADE_MB})")
    if install > _INSTALL_MB or upgrade > _UPGRADE_MB:
        sys.exit("the device's packages are too large. Leave out unused files in deploy/packages/bundle.py")


def _keep(file: Path) -> None:
    """Report a package, and delete its other versions, so that a wildcard finds only this one."""
    name = file.name.partition("_")[0]
    for other in file.parent.glob(f"{name}_*.deb"):
        if other != file:
            other.unlink()
    print(f"{file.stat().st_size / 1e6:6.1f} MB  {file}", flush=True)


if __name__ == "__main__":
    main()
