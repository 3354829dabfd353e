"""Write pictures and boxes as labeling tools export them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from PIL import Image

from fleetfed.shared.model.detections import labeled
from fleetfed_testing.object_detectors import NAMES


def write_export(
    root: Path, x: Any, y: Any, images: str = "images", labels: str = "labels", names: str = "classes.txt"
) -> Path:
    """Write the result of `squares` as ``000.png``, ``000.txt`` and so on. An empty ``names`` omits that file."""
    for name in (images, labels):
        (root / name).mkdir(parents=True, exist_ok=True)
    for at, (picture, target) in enumerate(zip(x, y, strict=True)):
        Image.fromarray(picture).save(root / images / f"{at:03}.png")
        lines = [" ".join(f"{value:g}" for value in row) for row in labeled(target)]
        (root / labels / f"{at:03}.txt").write_text("\n".join(lines))
    if names:
        (root / names).write_text("\n".join(NAMES))
    return root
