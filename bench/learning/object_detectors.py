"""A stock object detector learns people in thermal pictures, in a fleet and on each device alone.

MODEL is an 8-bit SSD or YOLOv8 whose class 0 is a person. THERMAL is ``thermal-people.npz``, with crops of HIT-UAV (Suo
et al. 2023). Five altitudes become five devices' folders of PNG and label files, and three others test. Settings are
the defaults. A plain runtime runs the file that devices release.

PHOTOS is a directory of ordinary photos. Every second one is rehearsed in the part `rehearsal`. On the others, each
file's detections are compared with those of the stock file.

    python -m bench.learning.object_detectors ssd.tflite thermal-people.npz photos
    python -m bench.learning.object_detectors yolo.tflite thermal-people.npz photos --seeds 1 --pictures 30
"""

from __future__ import annotations

import argparse
import resource
import shutil
import sys
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any, Final

import numpy as np

import fleetfed
from bench.support import plain_detection
from bench.support.deployed_jobs import THERMAL_ALTITUDES_METERS, write_thermal

PARTS: Final = ("fleet", "rehearsal", "alone")
MIN_SSD: Final = 0.37
MIN_YOLO_GAIN: Final = 0.12


class Scorer:
    """Scores files on the test pictures and the photos, and prints a row for each."""

    def __init__(self, stock: bytes, test: Path, photos: list[Path]) -> None:
        self._pictures, self._photos = sorted(test.glob("images/*")), photos
        self._labels = [np.loadtxt(each).reshape(-1, 5) for each in sorted(test.glob("labels/*"))]
        self._originals = plain_detection.detect(stock, photos)
        self.rows: dict[str, list[dict[str, float]]] = {}

    def add(self, name: str, file: bytes) -> None:
        row = plain_detection.score_people(plain_detection.detect(file, self._pictures), self._labels)
        row |= plain_detection.agreement(plain_detection.detect(file, self._photos), self._originals)
        self.rows.setdefault(name, []).append(row)
        show(name, row)

    def mean(self, name: str) -> dict[str, float]:
        return {key: float(np.mean([row[key] for row in self.rows[name]])) for key in self.rows[name][0]}


def show(name: str, row: dict[str, float]) -> None:
    print(f"{name:<24}", *(f"{key} {value:<6.3g}" for key, value in row.items()), flush=True)


def train(start: Any, data: Any, rounds: int, **settings: Any) -> Any:
    """Return the run, and print what its last round cost one device."""
    times = [time.process_time()]

    def on_round(_row: object) -> bool:
        times.append(time.process_time())
        return False

    run = fleetfed.simulate(start, data, rounds, workers=1, progress=False, stop=on_round, **settings)
    last = run.history[-1]
    first, later = np.diff(times)[[0, -1]] / last["contributors"]
    up, down = (last[key] / last["contributors"] / 1000 for key in ("bytes_up", "bytes_down"))
    print(
        f"  per device: {later:.1f} s of CPU time a round ({first:.1f} s with the frozen base), {up:.0f} kB up, "
        f"{down:.0f} kB down. Peak of this process: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 976.6:.0f} MB"
    )
    return run


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("model", "thermal", "photos"):
        parser.add_argument(name, type=Path)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--rounds", nargs="+", type=int, default=[5, 20], help="only the fleet trains beyond the first")
    parser.add_argument("--pictures", type=int, default=80, help="of each device")
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    stock, photos, few = options.model.read_bytes(), sorted(options.photos.iterdir()), options.rounds[0]
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        write_thermal(options.thermal, directory, options.pictures)
        fleet, scorer = directory / "fleet", Scorer(stock, directory / "test", photos[1::2])
        scorer.add("stock", stock)
        start = fleetfed.build(options.model, train_classes=[0])
        for seed in options.seeds if "fleet" in options.parts else ():
            for rounds in options.rounds:
                run = train(start, fleet, rounds, seed=seed, checkpoint=directory / f"{seed}.checkpoint")
                scorer.add(f"fleet, {rounds} rounds", run.to_tflite(options.model))
        if "rehearsal" in options.parts:
            (directory / "photos").mkdir()
            for photo in photos[::2]:
                shutil.copy(photo, directory / "photos")
            rehearsing = fleetfed.build(options.model, train_classes=[0], examples=directory / "photos", rehearse=True)
            for seed in options.seeds:
                scorer.add(
                    f"rehearsal, {few} rounds", train(rehearsing, fleet, few, seed=seed).to_tflite(options.model)
                )
        for seed in options.seeds if "alone" in options.parts else ():
            for device in THERMAL_ALTITUDES_METERS:
                run = train(start, [fleet / str(device)], few, seed=seed, mode="plain")
                scorer.add(f"{device} m alone, {few} rounds", run.to_tflite(options.model))

    print("\nThe means of the seeds:")
    for name in scorer.rows:
        show(name, scorer.mean(name))
    if "fleet" not in options.parts:
        return 0
    least = MIN_SSD if b"TFLite_Detection_PostProcess" in stock else scorer.mean("stock")["AP50"] + MIN_YOLO_GAIN
    first, *later = (scorer.mean(f"fleet, {rounds} rounds")["AP50"] for rounds in options.rounds)
    is_met = first >= least and all(each >= first for each in later)
    print(
        f"Limit: an AP50 of {least:.2f} after {few} rounds, and no less later. It is {'met' if is_met else 'MISSED'}."
    )
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
