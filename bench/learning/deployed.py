"""Is a trained file better than the original in its application? One row for each pair of a real file and real data.

Five devices, or 50, train on raw directories with default settings. A plain runtime then runs the original and the last
version's written-back file, with the application's own preprocessing and threshold. No release gate protects a row.

- right, false, of: the answers of the trained classes on test data, and the number of their labels.
- F1, AP50: the scores of those answers. Only detectors of boxes have an AP50. A FOMO's answer is right if its
  center is within a fifth of the picture from a label's, as in Edge Impulse's scores.
- others: right and false answers of the other classes. Without labels for them, the original's answers count as right.
- gate: whether the devices' held-out scores would let the run's last candidate replace the original.

DIRECTORY has ``cameras/``, ``deployed/``, ``mlperf-tiny/`` and ``cifar10-sample.npz``. The rows ``yolov5/*``,
``fomo/*`` and ``yolo/cones-elsewhere`` also need these files from GitHub. None of the four repositories has a license,
so do not pass them on.

- ``deployed/yolov5n-int8-224.tflite``: kevinjacb/model-convertions at c4053cb985c9, in ``models/yolo/``. It is an
  export of Ultralytics' YOLOv5n for COCO, which is under the GPL-3.0 or AGPL-3.0.
- ``deployed/fomo-signs-int8.lite`` and ``deployed/fomo-signs.labels``: ``ei-*-int8-quantized-model.3.lite`` and
  ``bounding_boxes.labels`` of duquesatler/Detec-o-de-Placas-de-Tr-nsito-com-Intelig-ncia-Artificial at 7621e2a2bf.
- ``road-signs/``: ``images/`` and ``annotations/`` of MuratOzc/traffic-sign-recognition-using-deep-learning at
  e680f0da76e0. They are the 877 labeled pictures of Kaggle's andrewmvd/road-sign-detection, whose page has their terms.
- ``tracon/``: ``TraCon_dataset/`` of ikatsamenis/Cone-Detection at 7ac4af371e82. Katsamenis et al. 2022 published these
  labeled photos of cones (arXiv:2205.11830). Only the parts ``val`` and ``test`` are read, and only for testing.

    python -m bench.learning.deployed DIRECTORY
    python -m bench.learning.deployed DIRECTORY --rows 'resnet/*' --seeds 1
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import replace
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

import fleetfed
from bench.support.deployed_jobs import (
    COCO_CLASSES,
    SSD,
    YOLO,
    YOLO_640,
    YOLOV5,
    Answers,
    Job,
    added_class,
    blurred_vehicles,
    detector,
    road_signs,
    small_pictures,
    sound,
    thermal_wake_word,
)
from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.shared.wire.metric import worse_by

ROWS: Final[dict[str, Callable[[Path, Path], Job]]] = {
    "yolo/trucks": partial(detector, family=YOLO, pictures="trucks", label=7, rounds=10),
    "yolo/cones": partial(detector, family=YOLO, pictures="cones", label=70),
    "yolo/cones-elsewhere": partial(detector, family=YOLO, pictures="cones", label=70, tests_elsewhere=True),
    "yolo/one-robot": partial(detector, family=YOLO, pictures="one-robot", label=10),
    "yolo/one-of-50": partial(detector, family=YOLO, pictures="one-robot", label=10, robots=50),
    "yolo/thermal": partial(detector, family=YOLO, pictures="thermal", label=0, rounds=5),
    "yolo/thermal-2-layers": partial(detector, family=YOLO, pictures="thermal", label=0, last_layers=2, rounds=5),
    "yolov5/trucks": partial(detector, family=YOLOV5, pictures="trucks", label=7),
    "yolov5/added-cones": partial(detector, family=YOLOV5, pictures="cones", label=COCO_CLASSES),
    "yolov5/thermal": partial(detector, family=YOLOV5, pictures="thermal", label=0, rounds=5),
    "fomo/all-signs": partial(road_signs, trained=(0, 1, 2), rounds=3),
    "fomo/speed-limits": partial(road_signs, trained=(1,), rounds=10),
    "fomo/traffic-lights": partial(road_signs, trained=(2,), rounds=10),
    "ssd/trucks": partial(detector, family=SSD, pictures="trucks", label=7, rounds=10),
    "ssd/cones": partial(detector, family=SSD, pictures="cones", label=79, rounds=10),
    "ssd/one-robot": partial(detector, family=SSD, pictures="one-robot", label=10, rounds=10),
    "ssd/thermal": partial(detector, family=SSD, pictures="thermal", label=0, rounds=5),
    "resnet/added-cone": partial(added_class, rehearses=False),
    "resnet/added-cone-rehearsed": partial(added_class, rehearses=True),
    "resnet/blurred": partial(blurred_vehicles, rehearses=False),
    "resnet/blurred-rehearsed": partial(blurred_vehicles, rehearses=True),
    "mobilenet/small-pictures": small_pictures,
    "vww/thermal": thermal_wake_word,
    "yamnet/sounds": sound,
}
"""Cones take the place of the toaster. Where only one robot has them, they take that of the fire hydrant."""
SLOW_ROWS: Final[dict[str, Callable[[Path, Path], Job]]] = {
    "yolo-640/thermal-2-layers": partial(
        detector, family=YOLO_640, pictures="thermal", label=0, last_layers=2, rounds=5
    ),
}
"""These run only if --rows selects them."""
MIN_AP50: Final = {
    "yolo/cones": 0.4,
    "ssd/thermal": 0.37,
    "yolo/thermal-2-layers": 0.12,
    "yolo-640/thermal-2-layers": 0.29,
}
"""The limits of the thermal YOLO rows are 0.12 above their originals. In addition, no row's F1 may fall."""
MIN_F1: Final = {"yolo/cones-elsewhere": 0.47, "yolo/one-robot": 0.45, "yolo/one-of-50": 0.45}
MIN_KEPT_FRACTION: Final = 0.95
PROTECTED_ROWS: Final = (
    "yolo/cones-elsewhere",
    "yolo/one-of-50",
    "yolov5/trucks",
    "yolov5/added-cones",
    "yolov5/thermal",
    "fomo/speed-limits",
    "fomo/traffic-lights",
)
"""In these rows, the other classes must keep `MIN_KEPT_FRACTION` of their right answers."""


def describe_gate(run: fleetfed.Run) -> str:
    """Return the gate's decision. All devices take part in every round, so two rounds score the same examples."""
    metric = run.card.metric
    original, candidate = (run.history[index].get(metric.of_holdout) for index in (0, -1))
    if original is None or candidate is None:
        return "not compared"
    passes = worse_by(original, candidate, metric) <= ReleaseConfig().tolerance
    return f"{'passes' if passes else 'rejects'} ({original:.2f} to {candidate:.2f})"


def show(name: str, answers: Answers, gate: str = "") -> None:
    ap50 = "" if np.isnan(answers.ap50) else f"{answers.ap50:.2f}"
    print(
        f"  {name:<10}{answers.right:7.1f}{answers.false:7.1f}{answers.labels:6.0f}{answers.f1:6.2f}{ap50:>6}"
        f"{answers.others_right:15.1f}{answers.others_false:7.1f}  {gate}",
        flush=True,
    )


def main() -> None:
    rows = ROWS | SLOW_ROWS
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--rows", nargs="+", default=list(ROWS), help=f"patterns that select from: {', '.join(rows)}")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--rounds", type=int, help="instead of the three to ten of each row")
    parser.add_argument("--unpaced", action="store_true", help="train one epoch a round, at the card's fixed rate")
    options = parser.parse_args()
    names = [name for name in rows if any(fnmatch(name, pattern) for pattern in options.rows)]
    if not names:
        parser.error("--rows matches no row. See --help for their names")
    warnings.filterwarnings("ignore", "the data lacks|.* was imported|.*have no class names|.*no picture has a box")
    warnings.filterwarnings("ignore", ".*boxes outside the central part")
    print(f"{'':<12}  right  false    of    F1  AP50  others: right  false  gate")
    missed = []
    for name in names:
        print(name)
        with tempfile.TemporaryDirectory(prefix="fleetfed-deployed-") as directory:
            job = rows[name](options.directory, Path(directory))
            original = job.judge(job.file.read_bytes())
            show("original", original)
            start = fleetfed.build(job.file, **job.options)
            if options.unpaced:
                start = replace(start, card=replace(start.card, follows_recipe=False))
            results = []
            for seed in options.seeds:
                run = fleetfed.simulate(
                    start,
                    job.fleet,
                    options.rounds or job.rounds,
                    seed=seed,
                    workers=1,
                    progress=False,
                    allow_low_score=job.starts_at_chance,
                )
                results.append(job.judge(run.to_tflite()))
                show(f"seed {seed}", results[-1], describe_gate(run))
        mean = Answers(*np.mean(results, axis=0))
        show("mean", mean)
        forgets = name in PROTECTED_ROWS and mean.others_right < MIN_KEPT_FRACTION * original.others_right
        if forgets or mean.f1 < max(original.f1, MIN_F1.get(name, 0)) or mean.ap50 < MIN_AP50.get(name, 0):
            missed.append(name)
    print(f"CPU time: {sum(os.times()[:4]) / 60:.1f} minutes")
    if missed:
        sys.exit(f"These rows miss a limit: {', '.join(missed)}")


if __name__ == "__main__":
    main()
