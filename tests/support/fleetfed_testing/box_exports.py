"""Write pictures and boxes as labeling tools export them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from PIL import Image

from fleetfed.shared.model.scoring.detections import labeled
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


def write_impulse_export(root: Path, x: Any, y: Any, files: tuple[str, ...] = ("bounding_boxes.labels",)) -> Path:
    """Write pictures and their targets with these of Edge Impulse's two lists."""
    root.mkdir(parents=True, exist_ok=True)
    boxes = {}
    for at, (picture, target) in enumerate(zip(x, y, strict=True)):
        Image.fromarray(picture).save(root / f"{at:03}.png")
        pixels = labeled(target) * (1, *picture.shape[1::-1], *picture.shape[1::-1])
        boxes[f"{at:03}.png"] = [
            {"label": NAMES[int(label)], "x": x - width / 2, "y": y - height / 2, "width": width, "height": height}
            for label, x, y, width, height in pixels.tolist()
        ]
    contents = {
        "bounding_boxes.labels": {"type": "bounding-box-labels", "boundingBoxes": boxes},
        "info.labels": {"files": [{"path": name, "boundingBoxes": each} for name, each in boxes.items()]},
    }
    for name in files:
        (root / name).write_text(json.dumps({"version": 1} | contents[name]))
    return root
