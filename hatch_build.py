"""Build hooks: make `pip install -e .` see the top-level packages as `fleetfed.*`, and provide the project's URLs.

hatchling rejects an editable install when a source path is renamed, so the editable install points at
`.hatch/editable/fleetfed/`, a directory of links that this hook makes. The links stand under `.hatch/` because
hatchling never walks that directory: anywhere else it would follow them and leave the real packages out of the wheel.
The hook then runs `tests/editor.py`, which leads pyright past the links.

The hook also provides `fleetfed/__init__.py`, which has no directory of its own in the sources.

A wheel has no `docs/`, and a package index cannot follow relative links. So a release replaces both kinds of
references with URLs. ``FLEETFED_REPOSITORY`` names its GitHub repository. Other builds keep the paths.
"""

from __future__ import annotations

import os
import re
import runpy
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_PACKAGE_FILES = {
    "sdk/exports.py": "fleetfed/__init__.py",
    "sdk/py.typed": "fleetfed/py.typed",
}
_PAGE = re.compile(r"(?<![\w/])docs/([\w/-]+)\.md")
_RELATIVE_LINK = re.compile(r"(!?)(\[[^\]]*\])\((?!\w+:|#)([^)]+)\)")


def link_pages(text: str, site: str) -> str:
    """Replace each path of a page, such as ``docs/how-to/data.md``, with its URL on the site."""

    def url(match: re.Match[str]) -> str:
        return site + f"{match[1]}/".removesuffix("index/").removesuffix("README/")

    return _PAGE.sub(url, text)


def link_files(markdown: str, repository: str) -> str:
    """Make the relative links and images of a file in the repository's root absolute."""

    def absolute(match: re.Match[str]) -> str:
        image, text, path = match.groups()
        return f"{image}{text}({repository}/{'raw' if image else 'blob'}/HEAD/{path})"

    return _RELATIVE_LINK.sub(absolute, markdown)


class PackageFiles(BuildHookInterface):  # type: ignore[type-arg]
    """Completes a wheel, or links `.hatch/editable/fleetfed/<role>` to `<role>/` for an editable build."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Prepare the build. ``version`` is ``editable`` or ``standard``."""
        self._rewritten = tempfile.TemporaryDirectory()
        if version == "editable":
            self._link_packages()
            runpy.run_path(str(Path(self.root, "tests/editor.py")), run_name="__main__")
            return
        site = self.metadata.core.urls.get("Documentation")
        if site:
            build_data["force_include"].update(self._with_urls(site))
        build_data["force_include"].update(_PACKAGE_FILES)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Delete the rewritten files."""
        self._rewritten.cleanup()

    def _with_urls(self, site: str) -> dict[str, str]:
        """Rewrite the files that name a page, and return each copy's place in the wheel."""
        copies = {}
        for file in self.build_config.builder.recurse_included_files():
            if not file.path.endswith((".py", ".js")):
                continue
            text = Path(file.path).read_text("utf-8")
            if _PAGE.search(text):
                copy = Path(self._rewritten.name, file.distribution_path)
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_text(link_pages(text, site), "utf-8")
                copies[str(copy)] = file.distribution_path
        return copies

    def _link_packages(self) -> None:
        root = Path(self.root)
        for source, target in (self.build_config.sources | _PACKAGE_FILES).items():
            link = root / ".hatch" / "editable" / target.rstrip("/")
            link.parent.mkdir(parents=True, exist_ok=True)
            wanted = Path("../../..") / source.rstrip("/")
            if link.is_symlink():
                if link.readlink() == wanted:
                    continue
                link.unlink()
            # Several environments may be installed at the same time.
            with suppress(FileExistsError):
                link.symlink_to(wanted)


class ProjectUrls(MetadataHookInterface):
    """Fills ``urls`` and ``readme`` for the GitHub repository whose workflow builds the release."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the README and the URLs. Only a release has URLs."""
        readme = Path(self.root, "README.md").read_text("utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": readme}
        repository = os.environ.get("FLEETFED_REPOSITORY")
        if not repository:
            return
        owner, name = repository.split("/")
        home = f"https://github.com/{repository}"
        site = f"https://{owner.lower()}.github.io/{name}/"
        metadata["readme"]["text"] = link_files(link_pages(readme, site), home)
        metadata["urls"] = {
            "Documentation": site,
            "Source": home,
            "Issues": f"{home}/issues",
            "Changelog": f"{home}/blob/HEAD/CHANGELOG.md",
        }
