"""The rows of `bench.learning.deployed`: the devices' directories, and judges that share no code with FleetFed."""

from __future__ import annotations

import json
import math
import shutil
import wave
import zipfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from xml.etree import ElementTree

import numpy as np
import yaml
from ai_edge_litert.interpreter import Interpreter
from PIL import Image, ImageFilter

from bench.support import plain_detection
from bench.support.imported_pictures import APPLICATIONS, save

DEVICES: Final = 5
CLASSES: Final = ("airplane", "car", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
IMAGENET_OF_CIFAR: Final = {0: 405, 6: 33, 8: 511, 9: 868}
"""Airliner, tailed frog, container ship and trailer truck."""
THERMAL_ALTITUDES_METERS: Final = (60, 80, 90, 110, 130)
TRAINING_PICTURES: Final = {"trucks": 35, "cones": 80}
SIGN_CLASSES: Final = {"crosswalk": "pedestrian", "speedlimit": "speed limit", "trafficlight": "traffic light"}
"""The names in the road signs' labels, and those of the FOMO in its order."""
SIGN_PICTURES_PER_DEVICE: Final = 40
SOUND_THRESHOLD: Final = 0.5
COCO_CLASSES: Final = 80
"""As a label of `detector`, this adds a class to a YOLOv5."""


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
    starts_at_chance: bool = False


class Family(NamedTuple):
    """A stock object detector, its usual threshold, and its pixel range if the import asks for that."""

    file: str
    threshold: float
    input_range: tuple[float, float] | None
    thermal_pictures_per_device: int = 80


YOLO: Final = Family("cameras/yolov8n_192_full_integer_quant.tflite", 0.25, (0, 1))
YOLO_640: Final = Family("deployed/yolov8n_full_integer_quant.tflite", 0.25, (0, 1), 30)
YOLOV5: Final = Family("deployed/yolov5n-int8-224.tflite", 0.25, None)
SSD: Final = Family("deployed/ssd_mobilenet_v1_coco_quant.tflite", 0.5, None)


def detector(
    source: Path,
    directory: Path,
    *,
    family: Family,
    pictures: str,
    label: int,
    last_layers: int = 0,
    robots: int = DEVICES,
    tests_elsewhere: bool = False,
    rounds: int = 3,
) -> Job:
    """Train one class. The other classes are judged on the photos of cones and trucks without its labels.

    ``robots`` is the size of the fleet of "one-robot". ``tests_elsewhere`` replaces the test photos with TraCon's.
    """
    photos = {name: _unpack_photos(source, directory, name) for name in TRAINING_PICTURES}
    if pictures == "thermal":
        _write_thermal(source / "deployed/thermal-people.npz", directory, most=family.thermal_pictures_per_device)
    elif pictures == "one-robot":
        _write_one_robot(photos.pop("cones"), photos["trucks"], directory, label, robots)
    else:
        for number, path in enumerate(photos.pop(pictures)):
            device = number * DEVICES // TRAINING_PICTURES[pictures]
            _copy_photo(path, directory / (f"fleet/{device}" if device < DEVICES else "test"), number, label)
    if family in (YOLO, YOLO_640):
        _write_class_names(source / family.file, directory / "fleet")
    if tests_elsewhere:
        shutil.rmtree(directory / "test")
        _write_tracon(source / "tracon", directory / "test", label)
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

    options = {"train_classes": [label], "input_range": family.input_range, "last_layers": last_layers}
    if label == COCO_CLASSES:
        options["add_classes"] = 1
    return Job(source / family.file, options, directory / "fleet", rounds, judge)


def road_signs(source: Path, directory: Path, *, trained: tuple[int, ...], rounds: int) -> Job:
    """Train a FOMO on pictures that its project did not have, labeled in Edge Impulse's format.

    It finds few signs in such pictures. So the other classes are also judged on its project's own, which no device has.
    """
    own = {
        name.partition(".")[0]
        for name in json.loads((source / "deployed/fomo-signs.labels").read_text())["boundingBoxes"]
    }
    paths = sorted(source.glob("road-signs/images/*.png"), key=lambda path: int(path.stem.removeprefix("road")))
    new = [path for path in paths if path.stem not in own]
    new = [new[index] for index in np.random.default_rng(0).permutation(len(new))]
    names = list(SIGN_CLASSES.values())
    for device in range(DEVICES):
        place = directory / f"fleet/{device}"
        place.mkdir(parents=True)
        listed = {}
        for path in new[device * SIGN_PICTURES_PER_DEVICE :][:SIGN_PICTURES_PER_DEVICE]:
            shutil.copy(path, place)
            listed[path.name] = [
                {"label": names[label], "x": left, "y": top, "width": right - left, "height": bottom - top}
                for label, left, top, right, bottom in _signs_of(path)
                if label in trained
            ]
        content = {"version": 1, "type": "bounding-box-labels", "boundingBoxes": listed}
        (place / "bounding_boxes.labels").write_text(json.dumps(content))
    test = new[DEVICES * SIGN_PICTURES_PER_DEVICE :]
    pictures = test + [path for path in paths if path.stem in own]
    labels = list(map(_sign_centers, pictures))
    label_count = sum(np.isin(rows[:, 0], trained).sum() for rows in labels[: len(test)])

    def judge(file: bytes) -> Answers:
        detections = plain_detection.detect(file, pictures)
        shown = [rows[np.isin(rows[:, 1], trained)] for rows in detections[: len(test)]]
        others = [rows[~np.isin(rows[:, 1], trained)] for rows in detections]
        _, hits = plain_detection.find_hits(shown, labels[: len(test)], plain_detection.closeness)
        _, kept = plain_detection.find_hits(others, labels, plain_detection.closeness)
        return Answers(hits.sum(), (1 - hits).sum(), label_count, kept.sum(), (1 - kept).sum())

    options = {"class_names": names, "train_classes": trained}
    return Job(source / "deployed/fomo-signs-int8.lite", options, directory / "fleet", rounds, judge)


def _signs_of(picture: Path) -> list[tuple[int, ...]]:
    """Return the FOMO's class and the left, top, right and bottom edge of each sign that it has a class for."""
    signs = ElementTree.parse(picture.parents[1] / "annotations" / f"{picture.stem}.xml").iter("object")
    edges = "xmin", "ymin", "xmax", "ymax"
    return [
        (list(SIGN_CLASSES).index(name), *(int(sign.findtext(f"bndbox/{edge}", "")) for edge in edges))
        for sign in signs
        if (name := sign.findtext("name", "")) in SIGN_CLASSES
    ]


def _sign_centers(picture: Path) -> Any:
    """Return the class and the center of each sign in the picture's central square."""
    signs = np.reshape(_signs_of(picture), (-1, 5))
    with Image.open(picture) as opened:
        size = np.array(opened.size)
    centers = (signs[:, 1:3] + signs[:, 3:] - size) / 2 / size.min() + 0.5
    return np.c_[signs[:, 0], centers][((centers > 0) & (centers < 1)).all(axis=1)]


def blurred_vehicles(source: Path, directory: Path, *, rehearses: bool) -> Job:
    """Train ResNet-8 on blurred cars and trucks. The other eight classes of CIFAR-10 stay sharp."""
    cifar = np.load(source / "cifar10-sample.npz")
    x, y = cifar["x"], cifar["y"]
    save(x[1000:1064], [directory / "samples"] * 64)
    is_vehicle = np.isin(y, (1, 9))
    x[is_vehicle] = [Image.fromarray(picture).filter(ImageFilter.GaussianBlur(0.8)) for picture in x[is_vehicle]]
    training = np.flatnonzero(is_vehicle[:1000])
    _write_classes(directory, x[training], np.take(CLASSES, y[training]))
    file = source / "mlperf-tiny/pretrainedResnet_quant.tflite"
    options: dict[str, Any] = {"class_names": CLASSES}
    if rehearses:
        options |= {"examples": directory / "samples", "rehearse": True}
    return Job(file, options, directory / "fleet", 6, partial(_judge_classes, file, x[1064:], y[1064:], (1, 9)))


def small_pictures(source: Path, directory: Path) -> Job:
    """Train MobileNet on four classes of CIFAR-10. Its other classes are judged on the photos of cones."""
    cifar = np.load(source / "cifar10-sample.npz")
    chosen = np.flatnonzero(np.isin(cifar["y"], list(IMAGENET_OF_CIFAR)))[:450]
    x = cifar["x"][chosen]
    y = [IMAGENET_OF_CIFAR[label] for label in cifar["y"][chosen]]
    _write_classes(directory, x[:150], y[:150])
    file = source / "deployed/mobilenet_v1_0.25_128_quant.tflite"
    photos = [np.array(Image.open(path).convert("RGB")) for path in _unpack_photos(source, directory, "cones")]
    labels = np.concatenate([y[150:], _classify(file, file.read_bytes(), photos)])
    judge = partial(_judge_classes, file, [*x[150:], *photos], labels, tuple(IMAGENET_OF_CIFAR.values()))
    return Job(file, {}, directory / "fleet", 5, judge)


def thermal_wake_word(source: Path, directory: Path) -> Job:
    """Train the visual wake word model on quarters of thermal pictures. Its other class is `no person`."""
    data = dict(np.load(source / "deployed/thermal-people.npz"))
    height, width = np.array(data["x"].shape[1:3]) // 2
    x = data["x"][:, :height, :width]
    boxes = data["boxes"]
    y = ((boxes[..., 3] > 0) & (boxes[..., 1:3] < 0.5).all(axis=2)).any(axis=1).astype(int)
    is_training = np.isin(data["altitude"], THERMAL_ALTITUDES_METERS)
    _write_classes(directory, x[is_training], y[is_training])
    file = source / "mlperf-tiny/vww_96_int8.tflite"
    judge = partial(_judge_classes, file, x[~is_training], y[~is_training], (1,))
    return Job(file, {}, directory / "fleet", 5, judge, starts_at_chance=True)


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

    file = source / "mlperf-tiny/pretrainedResnet_quant.tflite"
    cone = len(CLASSES)
    pictures = [*test_cones, *cifar["x"][1064:2064]]
    labels = np.concatenate([[cone] * len(test_cones), cifar["y"][1064:2064]])
    return Job(file, options, fleet, 10, partial(_judge_classes, file, pictures, labels, (cone,)))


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


def _write_class_names(file: Path, fleet: Path) -> None:
    """Tell each device that its labels have the numbers of the names that Ultralytics has packed into the file."""
    with zipfile.ZipFile(file) as archive:
        # YAML reads both forms that Ultralytics writes: JSON, and a Python dictionary.
        names = yaml.safe_load(archive.read(archive.namelist()[0]))["names"]
    for device in fleet.iterdir():
        (device / "classes.txt").write_text("".join(f"{name}\n" for name in names.values()))


def _write_thermal(source: Path, directory: Path, most: int) -> None:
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


def _write_one_robot(cones: list[Path], trucks: list[Path], directory: Path, label: int, robots: int) -> None:
    """Give the first robot 16 photos of cones, and each other one 10 of 40 photos without cones."""
    split = TRAINING_PICTURES["cones"]
    for number, path in enumerate(cones):
        if number >= split or number % DEVICES == 0:
            _copy_photo(path, directory / ("fleet/0" if number < split else "test"), number, label)
    first_photos = {f"fleet/{robot}": (robot - 1) * 10 % 40 for robot in range(1, robots)} | {"test": 40}
    for name, first in first_photos.items():
        for number in range(first, first + 10):
            _save_labeled(directory / name, number, Image.open(trucks[number]), np.empty((0, 5)))


def _write_tracon(source: Path, directory: Path, label: int) -> None:
    """Write the 140 photos of TraCon's parts for validation and testing."""
    for kind in ("images", "labels"):
        (directory / kind).mkdir(parents=True)
    for part in ("val", "test"):
        for path in (source / "images" / part).iterdir():
            text = (source / "labels" / part / f"{path.stem}.txt").read_text()
            boxes = np.array(text.split(), float).reshape(-1, 5)
            boxes[:, 0] = label
            shutil.copy(path, directory / f"images/{part}-{path.name}")
            np.savetxt(directory / f"labels/{part}-{path.stem}.txt", boxes, "%.6g")


def _write_classes(directory: Path, pictures: Any, labels: Any) -> None:
    save(
        pictures,
        [directory / f"fleet/{number * DEVICES // len(labels)}/{label}" for number, label in enumerate(labels)],
    )


def _classify(original: Path, file: bytes, pictures: Any) -> Any:
    size = tuple(Interpreter(model_content=file).get_input_details()[0]["shape"][2:0:-1])
    resized = [Image.fromarray(picture).convert("RGB").resize(size, Image.Resampling.BILINEAR) for picture in pictures]
    return _scores(file, APPLICATIONS[original.name](np.array(resized))).argmax(axis=1)


def _judge_classes(original: Path, pictures: Any, labels: Any, trained: tuple[int, ...], file: bytes) -> Answers:
    answers = _classify(original, file, pictures)
    is_right = answers == labels
    is_trained = np.isin(labels, trained)
    false = sum(np.isin(answers, trained) & ~is_right)
    others = is_right[~is_trained]
    return Answers(sum(is_right & is_trained), false, sum(is_trained), sum(others), sum(~others))


def _copy_photo(path: Path, directory: Path, number: int, label: int) -> None:
    boxes = _boxes_of(path)
    boxes[:, 0] = label
    _save_labeled(directory, number, Image.open(path), boxes)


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
