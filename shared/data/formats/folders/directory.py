"""The format of a directory of pictures or recordings."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders import media
from fleetfed.shared.data.formats.folders.boxes.labels import read_boxes
from fleetfed.shared.data.formats.folders.boxes.layout import Layout, has_exports
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.splitting.fingerprints import Fingerprints, of_records

SUFFIXES: Final = ()


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a path is a directory."""
    return path.is_dir()


def read(intake: Intake, path: Path, targets: Targets) -> Examples:
    """Read the newest files of each class."""
    if targets.objects or (targets.card is None and has_exports(path)):
        return read_boxes(intake, path, targets)
    if not targets.needed and has_exports(path) and (pictures := Layout(path, intake.config.encoding).pictures):
        return media.read_entries(intake, path, pictures, targets)
    return media.read(intake, path, targets)


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each file with its labels."""
    if has_exports(path):
        layout = Layout(path, config.encoding)
        return of_records(map(layout.record, layout.labeled))
    return of_records(entry for entry in listing.files(path) if media.is_media(entry[0]))
