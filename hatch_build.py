"""Build hooks: make `pip install -e .` see the top-level packages as `fleetfed.*`, and provide the project's URLs.

hatchling rejects an editable install when a source path is renamed, so the editable install points at
`.hatch/editable/fleetfed/`, a directory of links that this hook makes. The links stand under `.hatch/` because
hatchling never walks that directory: anywhere else it would follow them and leave the real packages out of the wheel.

The hook also provides `fleetfed/__init__.py`, which has no directory of its own in the sources.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_PACKAGE_FILES = {
    "sdk/exports.py": "fleetfed/__init__.py",
    "sdk/py.typed": "fleetfed/py.typed",
}


class EditableLinks(BuildHookInterface):  # type: ignore[type-arg]
    """Links `.hatch/editable/fleetfed/<role>` to `<role>/` before an editable build."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Create the links when ``version`` is ``editable``; a regular wheel needs none."""
        if version != "editable":
            build_data["force_include"].update(_PACKAGE_FILES)
            return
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
    """Fills ``[project.urls]`` from the GitHub repository whose workflow builds the release."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the URLs. A build outside GitHub Actions has none."""
        repository = os.environ.get("GITHUB_REPOSITORY")
        if not repository:
            return
        owner, name = repository.split("/")
        home = f"https://github.com/{repository}"
        metadata["urls"] = {
            "Documentation": f"https://{owner.lower()}.github.io/{name}/",
            "Source": home,
            "Issues": f"{home}/issues",
            "Changelog": f"{home}/blob/HEAD/CHANGELOG.md",
        }
