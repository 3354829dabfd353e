"""Fleets of five devices that train an imported file on example stores, stopped in a state of their releases.

- ``rolled_back``: version 3 of a classifier with blends was withdrawn, so automatic releases are held.
- ``canary``: version 3 of that classifier is on trial on one device, and the others have version 2.
- ``detector``: all devices have version 3 of a small YOLOv5.

The stores have limits, class names or boxes, and gaps from deleted examples. That of the canary also has a sample of
offered inputs, of which one is labeled.
"""

from __future__ import annotations

import asyncio
import dataclasses
import shutil

from fleetfed_testing import object_detectors
from fleetfed_testing.deployed import DIGITS_INT8, digits
from fleetfed_testing.local_fleet import prepared

from fleetfed.device import Examples
from tests.vectors.stored.processes import Processes, read_json

DEVICES = tuple(f"d-{number:02}" for number in range(1, 6))
STATES = [f"{name}/state" for name in DEVICES]
CANARY = DEVICES[0]
CLASSES = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")
LIMITS = {"keep": 60, "keep_days": 36_500, "keep_per_class": 6}
"""No example may expire, because tests read the stores by the real clock."""


def released_versions(directory):
    """Return the version that the applications of each device have."""
    return [read_json(directory / state / "release" / "model.json").get("version") for state in STATES]


def _fill_with_digits(directory, number):
    x, y = digits(600 + 100 * number, 700 + 100 * number, shift=1)
    store = Examples(directory, **LIMITS)
    store.extend(x, [CLASSES[label] for label in y])
    store.forget(label=CLASSES[number])


def _fill_with_pictures(directory, number):
    x, y = object_detectors.squares(22, seed=number)
    boxes = [[(object_detectors.NAMES[int(row[0])], *row[1:]) for row in rows if row[3]] for rows in y]
    Examples(directory, keep=20).extend(x, boxes=boxes)


def _offer_digits(directory):
    x, y = digits(500, 504)
    store = Examples(directory, sample_days=LIMITS["keep_days"])
    labeled, *waiting = (store.offer(each.astype("float32"), preview=each[..., 0]) for each in x)
    # This also waits until the earlier offers are written.
    assert store.label(labeled, CLASSES[y[0]])
    return {"labeled": labeled, "waiting": waiting}


def _build(directory, *, is_detector):
    file = object_detectors.original("yolov5") if is_detector else DIGITS_INT8.read_bytes()
    (directory / "model.tflite").write_bytes(file)
    (directory / "classes.txt").write_text("\n".join(object_detectors.NAMES if is_detector else CLASSES))
    trained = "--train-class red --train-class blue" if is_detector else ""
    Processes(directory).run(
        f"model build model.tflite --label-file classes.txt --input-range 0 1 {trained} --out built"
    )


async def _lay_out(directory, *, is_detector):
    async with prepared(directory, devices=len(DEVICES)) as fleet:
        _build(directory, is_detector=is_detector)
        for number, name in enumerate(DEVICES):
            (_fill_with_pictures if is_detector else _fill_with_digits)(directory / name / "examples", number)
        fleet.settings = dataclasses.replace(
            fleet.settings,
            model=directory / "built" / "model.tflite",
            data={name: {"path": "examples"} for name in DEVICES},
            rounds={"deadline": 3600, "expires": 7200, "start_when": len(DEVICES)},
            tables={"autostart": False},
            device={},
        )
        fleet.lay_out()
    shutil.rmtree(directory / "model")
    settings = directory / CANARY / "device.toml"
    settings.write_text(f'labels = {{ ring = "first" }}\n{settings.read_text()}')


def write(directory, *, story):
    asyncio.run(_lay_out(directory, is_detector=story == "detector"))
    offers = _offer_digits(directory / CANARY / "examples") if story == "canary" else None
    with Processes(directory) as fleet:
        fleet.start_local()
        fleet.ask("release hold")
        fleet.train(2)
        fleet.release(2, STATES)
        if story == "canary":
            fleet.ask("release promote 3 --label ring=first")
        else:
            fleet.release(3, STATES)
        fleet.ask("release hold --off")
        if story == "rolled_back":
            fleet.ask("release rollback")
        expected = {"rolled_back": [2] * 5, "canary": [3, 2, 2, 2, 2], "detector": [3] * 5}[story]
        fleet.wait(f"the versions {expected}", lambda: released_versions(directory) == expected)
        releases = fleet.ask("release list")["releases"]
    return {"versions": expected, "releases": [[row["version"], row["state"]] for row in releases], "offers": offers}
