"""Unpack Python and the locked wheels for any architecture, without root or emulation."""

from __future__ import annotations

import hashlib
import json
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple

import zstandard

from deploy.packages.catalog import MACHINES, PYTHON, ROOT, interpreter_archives
from fleetfed.shared.system.layout import CURRENT_RELEASE_LINK

STANDARD_LIBRARY: Final = f"lib/python{PYTHON}"
_CHANNEL: Final = "https://conda.anaconda.org/conda-forge"
_CACHE: Final = ROOT / "build" / "python"
_KEPT: Final = re.compile(rf"bin/python{PYTHON}|lib/lib(?!python)[^/]*\.so\..*|{STANDARD_LIBRARY}/.*")
_UNUSED_MODULES: Final = (
    *("config-*", "ensurepip", "idlelib", "lib2to3", "pydoc_data", "test", "tkinter", "turtledemo", "**/__pycache__"),
    # The libraries that these load are not bundled.
    *(f"lib-dynload/{name}*" for name in ("_crypt", "_curses", "_test", "_tkinter", "nis", "readline")),
)
_UNUSED_FILES: Final = (
    *("bin", "**/tests", "**/include", "**/*.a", "**/*.pyi", "zstandard/_cffi*"),
    # Compilers and accelerators for inference on phones and GPUs.
    *("ai_edge_litert/vendors", "ai_edge_litert/tools", "ai_edge_litert/*WebGpu*"),
)


class Component(NamedTuple):
    """Somebody else's software in a package."""

    name: str
    version: str
    license: str


def add_python(release: Path, architecture: str) -> list[Component]:
    """Put a Python into a release's directory. It sees no libraries of the system's Python or of a user's home."""
    components = [_add_archive(release, path, sha256) for path, sha256 in interpreter_archives(architecture).items()]
    _remove(release / STANDARD_LIBRARY, _UNUSED_MODULES)
    (release / "bin/python3").symlink_to(f"python{PYTHON}")
    (release / "pyvenv.cfg").write_text("include-system-site-packages = false\n")
    # The bundled OpenSSL trusts what the system trusts.
    (release / "ssl").mkdir()
    (release / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")
    (release / "ssl/certs").symlink_to("/etc/ssl/certs")
    return components


def _add_archive(release: Path, path: str, sha256: str) -> Component:
    unpacked = _fetch(path, sha256)
    for entry in json.loads((unpacked / "info/paths.json").read_text())["paths"]:
        if not _KEPT.fullmatch(entry["_path"]):
            continue
        target = release / entry["_path"]
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(unpacked / entry["_path"], target, follow_symlinks=False)
        if "prefix_placeholder" in entry and not target.is_symlink():
            _relocate(target, entry["prefix_placeholder"].encode(), is_binary=entry["file_mode"] == "binary")
    index = json.loads((unpacked / "info/index.json").read_text())
    if (unpacked / "info/licenses").exists():
        shutil.copytree(unpacked / "info/licenses", release / "licenses" / index["name"])
    return Component(index["name"], index["version"], index["license"])


def _relocate(file: Path, placeholder: bytes, *, is_binary: bool) -> None:
    """Replace the prefix of conda-forge's build machine, in which OpenSSL would look for its configuration."""

    def replace(found: re.Match[bytes]) -> bytes:
        text = found[0].replace(placeholder, bytes(CURRENT_RELEASE_LINK))
        return text.ljust(len(found[0]), b"\0") if is_binary else text

    file.write_bytes(re.sub(re.escape(placeholder) + rb"[^\0]*", replace, file.read_bytes()))


def _fetch(path: str, sha256: str) -> Path:
    """Return the directory with the content of an archive of conda-forge."""
    unpacked = _CACHE / sha256
    if unpacked.exists():
        return unpacked
    _CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=_CACHE) as directory:
        download, content = Path(directory, "download"), Path(directory, "content")
        with urllib.request.urlopen(f"{_CHANNEL}/{path}", timeout=120) as response:  # noqa: S310 - a constant URL
            download.write_bytes(response.read())
        found = hashlib.sha256(download.read_bytes()).hexdigest()
        if found != sha256:
            sys.exit(f"{path}: SHA-256 mismatch (expected {sha256}, got {found}). Check python.toml and the mirror")
        with zipfile.ZipFile(download) as archive:
            for name in archive.namelist():
                if name.endswith(".tar.zst"):
                    packed = archive.extract(name, directory)
                    with zstandard.open(packed) as stream, tarfile.open(fileobj=stream, mode="r|") as tar:
                        tar.extractall(content)  # noqa: S202 - its hash is pinned
        content.rename(unpacked)
    return unpacked


def add_wheels(target: Path, requirements: list[str], architecture: str) -> list[Component]:
    """Install wheels into a directory. pip checks each against its hashes."""
    machine = MACHINES[architecture]
    latest_glibc = 36 if architecture == "armhf" else 28
    platforms = [f"--platform=manylinux_2_{minor}_{machine}" for minor in range(latest_glibc, 16, -1)]
    platforms.append(f"--platform=manylinux2014_{machine}")
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--no-deps", "--require-hashes"]
    command += ["--only-binary=:all:", f"--python-version={PYTHON}", *platforms, f"--target={target}"]
    subprocess.run([*command, "--requirement=/dev/stdin"], input="\n".join(requirements), text=True, check=True)
    _remove(target, _UNUSED_FILES)
    return [Component(each.name, each.version, _license(each)) for each in metadata.distributions(path=[str(target)])]


def _license(library: metadata.Distribution) -> str:
    fields = library.metadata.json
    declared = str(fields.get("license_expression") or fields.get("license", "")).strip()
    if declared and "\n" not in declared:
        return declared
    classified = [each.split(" :: ")[-1] for each in fields.get("classifier", ()) if each.startswith("License")]
    return ", ".join(classified) or "see its .dist-info directory"


def compile_sources(release: Path, *, exclude: str = "^$") -> None:
    """Write the bytecode, which is the same on all processors. A service cannot write it, and would start slowly.

    ``exclude`` is a regular expression for the paths to leave out.
    """
    options = [
        "-qq",
        "--invalidation-mode=unchecked-hash",
        "-s",
        str(release),
        "-p",
        str(CURRENT_RELEASE_LINK),
        "-x",
        exclude,
    ]
    subprocess.run([_native_python(), "-B", "-m", "compileall", *options, release], check=True)


def _native_python() -> Path:
    """Return a Python of the bundled version that runs on this machine."""
    if platform.python_version().startswith(f"{PYTHON}."):
        return Path(sys.executable)
    release = _CACHE / f"native-{PYTHON}"
    if not (release / "ssl/certs").is_symlink():
        shutil.rmtree(release, ignore_errors=True)
        add_python(release, subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip())
    return release / "bin/python3"


def _remove(directory: Path, patterns: tuple[str, ...]) -> None:
    for pattern in patterns:
        for path in list(directory.glob(pattern)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
