"""Which libraries go into which package, and the version of each such package.

A library package has a serial number as its version, so that a device downloads it again only when its content changes.
`make lock` runs this module, which raises the numbers in ``serials.json``.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]
SERIALS: Final = HERE / "serials.json"
PYTHON: Final = "3.11"
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64", "armhf": "armv7l"}
"""Python's name for each of Debian's architectures."""
SYSTEM_LIBRARIES: Final = {
    "amd64": "libc6 (>= 2.28), libstdc++6 (>= 8)",
    "arm64": "libc6 (>= 2.34), libstdc++6 (>= 12)",
    "armhf": "libc6 (>= 2.34), libstdc++6",
}
"""What the runtime package depends on, and through it every other package. The build checks their binaries."""
RECIPE: Final = 1
"""Raise this when a change to the build changes the content of the library packages."""

DATA_EXTRAS: Final = ("audio", "images", "parquet")
SERVER_EXTRAS: Final = ("dask", "mlflow", "pkcs11", "postgres", "privacy", "s3")
LIBRARIES: Final = ("runtime", "server", *DATA_EXTRAS, *SERVER_EXTRAS)
_EXTRAS: Final = {"runtime": ("device", "gateway", "proxy"), "server": ("coordinator",)}

FROM_DEBIAN: Final = {
    "msgpack": "python3-msgpack",
    "numpy": "python3-numpy (<< 1:2)",
    "pynacl": "python3-nacl",
    "zstandard": "python3-zstandard",
}
"""PyPI has no wheels of these for 32-bit ARM."""
_TFLITE_RUNTIME: Final = (
    "tflite-runtime==2.14.0 --hash=sha256:c4e66a74165b18089c86788400af19fa551768ac782d231a9beae2f6434f7949"
)


def libraries_of(architecture: str) -> tuple[str, ...]:
    """Return the library packages that exist for an architecture."""
    return ("runtime",) if architecture == "armhf" else LIBRARIES


def base_of(name: str) -> str:
    """Return the library package that another one builds on; empty for the runtime."""
    if name == "runtime":
        return ""
    return "server" if name in SERVER_EXTRAS else "runtime"


def requirements(name: str, architecture: str) -> list[str]:
    """Return the lines, with hashes, of a requirements file for a library package."""
    if architecture == "armhf":
        # The lock leaves out this platform, but pure Python wheels are the same everywhere.
        options = ("--extra=gateway", "--extra=proxy", *(f"--prune={each}" for each in FROM_DEBIAN))
        return [*_locked(options, "arm64"), _TFLITE_RUNTIME]
    lines = _locked(tuple(f"--extra={each}" for each in _EXTRAS.get(name, (name,))), architecture)
    base = base_of(name)
    while base:
        lines = sorted(set(lines).difference(requirements(base, architecture)))
        base = base_of(base)
    return lines


def interpreter_archives(architecture: str) -> dict[str, str]:
    """Return the SHA-256 of each archive of the bundled Python, by its path in conda-forge."""
    return dict(tomllib.loads((HERE / "python.toml").read_text()).get(architecture, {}))


@cache
def _export(options: tuple[str, ...]) -> str:
    uv = Path(sys.executable).with_name("uv")
    command = [str(uv), "export", "--quiet", "--frozen", "--no-header", "--no-annotate", "--no-emit-project"]
    command += ["--no-default-groups", *options]
    return subprocess.check_output(command, cwd=ROOT, text=True)


def _locked(options: tuple[str, ...], architecture: str) -> list[str]:
    # pip would evaluate the markers for the machine that builds.
    target = {
        "sys_platform": "linux",
        "platform_machine": MACHINES[architecture],
        "python_version": PYTHON,
        "python_full_version": f"{PYTHON}.15",
    }
    lines = []
    for line in _export(options).replace("\\\n", "").splitlines():
        text, mark, hashes = line.partition("--hash")
        requirement = Requirement(text.strip())
        if requirement.marker is None or requirement.marker.evaluate(target):
            lines.append(f"{requirement.name}{requirement.specifier} {mark}{hashes}")
    return lines


def content_digest(name: str) -> str:
    """Return a hash of what a library package bundles and needs on all architectures."""
    content = [str(RECIPE), PYTHON]
    for architecture in MACHINES:
        if name in libraries_of(architecture):
            content += [line.split()[0] for line in requirements(name, architecture)]
        if name == "runtime":
            content += interpreter_archives(architecture).values()
            content.append(SYSTEM_LIBRARIES[architecture])
    return hashlib.sha256(" ".join(content).encode()).hexdigest()[:16]


def serial(name: str) -> int:
    """Return the version of a library package. Exit if the lock has changed since that was recorded."""
    recorded = json.loads(SERIALS.read_text())[name]
    if recorded["content"] != content_digest(name):
        sys.exit(f"the content of fleetfed-{name} has changed, but its version has not. Run `make lock`")
    return int(recorded["serial"])


def raise_serials() -> None:
    """Give a new version to each library package whose content has changed."""
    serials = json.loads(SERIALS.read_text())
    for name in LIBRARIES:
        recorded = serials.get(name, {"serial": 0, "content": ""})
        digest = content_digest(name)
        if recorded["content"] != digest:
            serials[name] = {"serial": recorded["serial"] + 1, "content": digest}
    SERIALS.write_text(json.dumps(serials, indent=2) + "\n")


if __name__ == "__main__":
    raise_serials()
