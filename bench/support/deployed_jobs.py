"""The rows of `bench.learning.deployed`: the devices' directories, and judges that share no code with FleetFed."""

from __future__ import annotations

import math
import shutil
import wave
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from ai_edge_litert.interpreter import Interpreter
from PIL import Image

from bench.support import plain_detection
from bench.support.imported_pictures import CLASSES, save

DEVICES: Final = 5
THERMAL_ALTITUDES_METERS: Final = (60, 80, 90, 110, 130)
TRAINING_PICTURES: Final = {"trucks": 35, "cones": 80}
SOUND_THRESHOLD: Final = 0.5


class Answers(NamedTuple):
    """One line of the table."""

    right: float
    false: float
    labels: float
    others_right: float
    others_false: float
    ap50: float = math.nan

    @property
    def f1(self) -> float:
        return 2 * self.right / (self.right + self.false + self.labels)


class Job(NamedTuple):
    """A file, its options for `fleetfed.build`, the devices' data, and the function that scores such a file."""

    file: Path
    options: Mapping[str, Any]
    fleet: Path
    rounds: int
    judge: Callable[[bytes], Answers]


class Family(NamedTuple):
    """A stock object detector, its usual threshold, and its pixel range if the import asks for that."""

    file: str
    threshold: float
    input_range: tuple[float, float] | None


YOLO: Final = Family("cameras/yolov8n_192_full_integer_quant.tflite", 0.25, (0, 1))
SSD: Final = Family("deployed/ssd_mobilenet_v1_coco_quant.tflite", 0.5, None)


def detector(source: Path, directory: Path, *, family: Family, pictures: str, label: int) -> Job:
    """Train one class. The other classes are judged on the photos of cones and trucks that this row does not use."""
    photos = {name: _unpack_photos(source, directory, name) for name in TRAINING_PICTURES}
    if pictures == "thermal":
        write_thermal(source / "deployed/thermal-people.npz", directory, most=80)
    else:
        for number, path in enumerate(photos.pop(pictures)):
            device = number * DEVICES // TRAINING_PICTURES[pictures]
            boxes = _boxes_of(path)
            boxes[:, 0] = label
            _save_labeled(
                directory / (f"fleet/{device}" if device < DEVICES else "test"), number, Image.open(path), boxes
            )
    test = sorted(directory.glob("test/images/*"))
    labels = [_boxes_of(path) for path in test]
    label_count = sum(map(len, labels))
    other_photos = [path for paths in photos.values() for path in paths]

    def other_classes(file: bytes) -> list[Any]:
        detections = plain_detection.detect(file, other_photos)
        return [rows[(rows[:, 0] >= family.threshold) & (rows[:, 1] != label)] for rows in detections]

    originals = [rows[:, 1:] for rows in other_classes((source / family.file).read_bytes())]

    def judge(file: bytes) -> Answers:
        detections = [rows[rows[:, 1] == label] for rows in plain_detection.detect(file, test)]
        scores, hits = plain_detection.find_hits(detections, labels)
        shown = hits[scores >= family.threshold]
        _, kept = plain_detection.find_hits(other_classes(file), originals)
        ap50 = plain_detection.average_precision(hits, label_count)
        return Answers(shown.sum(), (1 - shown).sum(), label_count, kept.sum(), (1 - kept).sum(), ap50)

    options = {"train_classes": [label], "input_range": family.input_range}
    return Job(source / family.file, options, directory / "fleet", 5 if pictures == "thermal" else 10, judge)


def added_class(source: Path, directory: Path, *, rehearses: bool) -> Job:
    """Add a class for cones to ResNet-8. Each device has 30 pictures of CIFAR-10, and two also have 30 cones."""
    cifar = dict(np.load(source / "cifar10-sample.npz"))
    photos = _unpack_photos(source, directory, "cones")
    split = TRAINING_PICTURES["cones"]
    test_cones = _crop_objects(photos[split:])
    fleet = directory / "fleet"
    save(cifar["x"][:150], [fleet / str(number // 30) / CLASSES[cifar["y"][number]] for number in range(150)])
    save(_crop_objects(photos[:split])[:60], [fleet / str(number // 30) / "cone" for number in range(60)])
    options: dict[str, Any] = {"add_classes": 1, "class_names": (*CLASSES, "cone")}
    if rehearses:
        save(cifar["x"][1000:1064], [directory / "samples"] * 64)
        options |= {"examples": directory / "samples", "rehearse": True}

    def judge(file: bytes) -> Answers:
        cone = len(CLASSES)
        on_cones = _scores(file, test_cones - 128.0).argmax(axis=1)
        on_cifar = _scores(file, cifar["x"][1064:2064] - 128.0).argmax(axis=1)
        is_right = on_cifar == cifar["y"][1064:2064]
        return Answers(sum(on_cones == cone), sum(on_cifar == cone), len(on_cones), sum(is_right), sum(~is_right))

    return Job(source / "mlperf-tiny/pretrainedResnet_quant.tflite", options, fleet, 10, judge)


def sound(source: Path, directory: Path) -> Job:
    """Train YAMNet on two of each microphone's four clips, and test on the others. So few are only a smoke test."""
    original = source / "cameras/yamnet.tflite"
    with zipfile.ZipFile(original) as archive:
        names = archive.read("yamnet_label_list.txt").decode().splitlines()
    shutil.unpack_archive(source / "cameras/sounds.zip", directory)
    clips = []
    classes = []
    for number, microphone in enumerate(sorted(directory.iterdir())):
        for path in sorted(microphone.glob("*/*.wav"))[number % 2 :: 2]:
            with wave.open(str(path)) as recording:
                clips.append(np.frombuffer(recording.readframes(recording.getnframes()), "<i2") / 32768)
            classes.append(names.index(path.parent.name))
            shutil.rmtree(path.parent)
    labels = np.eye(len(names), dtype=bool)[classes]
    is_trained = labels.any(axis=0)
    before = _scores(original.read_bytes(), clips) >= SOUND_THRESHOLD

    def judge(file: bytes) -> Answers:
        heard = _scores(file, clips) >= SOUND_THRESHOLD
        trained, others = heard & is_trained, heard & ~is_trained
        right, kept = (trained & labels).sum(), (others & before).sum()
        return Answers(right, trained.sum() - right, len(clips), kept, others.sum() - kept)

    return Job(original, {}, directory, 5, judge)


def write_thermal(source: Path, directory: Path, most: int) -> None:
    """Write ``fleet/ALTITUDE/`` with at most so many pictures each, and ``test/`` with the other altitudes."""
    data = dict(np.load(source))
    parts = {
        f"fleet/{meters}": np.flatnonzero(data["altitude"] == meters)[:most] for meters in THERMAL_ALTITUDES_METERS
    }
    parts["test"] = np.flatnonzero(~np.isin(data["altitude"], THERMAL_ALTITUDES_METERS))
    for name, numbers in parts.items():
        for number in numbers:
            boxes = data["boxes"][number]
            _save_labeled(directory / name, number, Image.fromarray(data["x"][number]), boxes[boxes[:, 3] > 0])


def _save_labeled(directory: Path, number: int, picture: Image.Image, boxes: Any) -> None:
    for kind in ("images", "labels"):
        (directory / kind).mkdir(parents=True, exist_ok=True)
    picture.save(directory / f"images/{number}.png")
    np.savetxt(directory / f"labels/{number}.txt", boxes, "%.6g")


def _unpack_photos(source: Path, directory: Path, name: str) -> list[Path]:
    shutil.unpack_archive(source / f"cameras/{name}.zip", directory / name)
    return sorted(directory.glob(f"{name}/images/*"))


def _boxes_of(picture: Path) -> Any:
    text = (picture.parents[1] / "labels" / f"{picture.stem}.txt").read_text()
    return np.array(text.split(), float).reshape(-1, 5)


def _crop_objects(photos: list[Path]) -> Any:
    """Return each labeled box as a picture of 32 x 32 pixels."""
    crops = []
    for path in photos:
        picture = Image.open(path).convert("RGB")
        for x, y, width, height in _boxes_of(path)[:, 1:] * np.tile(picture.size, 2):
            crop = picture.crop((x - width / 2, y - height / 2, x + width / 2, y + height / 2))
            crops.append(crop.resize((32, 32), Image.Resampling.BILINEAR))
    return np.array(crops)


def _scores(file: bytes, inputs: Any) -> Any:
    """Return a file's outputs for inputs as it stores them."""
    runtime = Interpreter(model_content=file, num_threads=1)
    runtime.allocate_tensors()
    (first,), (last,) = runtime.get_input_details(), runtime.get_output_details()
    scores = []
    for values in inputs:
        runtime.set_tensor(first["index"], values.astype(first["dtype"]).reshape(first["shape"]))
        runtime.invoke()
        scores.append(runtime.get_tensor(last["index"]).ravel())
    return np.array(scores)
