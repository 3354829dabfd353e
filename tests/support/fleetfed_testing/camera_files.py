"""What a reader of the guide to object detectors starts with, and the cameras' application."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.scoring.detections import pairwise_iou
from fleetfed_testing.box_exports import write_export
from fleetfed_testing.object_detectors import squares, ssd
from fleetfed_testing.picture_models import metadata_with

GUIDE = "how-to/object-detectors.md"
_NAMES = "person\ncar\ndog\n"


def write_files(home: Path, pictures: int = 150) -> None:
    """Write the guide's files. Red squares are people, and green ones are cars."""
    home.mkdir(parents=True, exist_ok=True)
    (home / "detect.tflite").write_bytes(ssd(metadata=metadata_with([0], [255])))
    (home / "labels.txt").write_text(_NAMES)
    for seed, name in enumerate(["test", *(f"cameras/camera-{number}" for number in range(1, 6))]):
        (write_export(home / name, *squares(pictures, seed)) / "classes.txt").write_text(_NAMES)


def share_found(file: Path) -> float:
    """Return the share of unseen people and cars that an SSD finds in a plain runtime."""
    runtime, found = make_interpreter(model_content=file.read_bytes()), []
    runtime.allocate_tensors()
    for picture, target in zip(*squares(50, seed=99), strict=True):
        runtime.set_tensor(runtime.get_input_details()[0]["index"], picture[None] / np.float32(255))
        runtime.invoke()
        *outputs, count = (runtime.get_tensor(each["index"])[0] for each in runtime.get_output_details())
        # The operator leaves the rows after its count uninitialized.
        corners, labels, scores = (each[: int(count)] for each in outputs)
        low, high = corners[:, [1, 0]], corners[:, [3, 2]]
        wanted = target[(target[:, 3] > 0) & (target[:, 0] < 2)]
        is_near = pairwise_iou(wanted[:, 1:], np.hstack([(low + high) / 2, high - low])) > 0.5
        found.append((is_near & (wanted[:, :1] == labels) & (scores > 0.5)).any(axis=1))
    return float(np.concatenate(found).mean())
