"""The parts of `bench.learning.imported` that go from picture files to the file that an application runs."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np
from ai_edge_litert.interpreter import Interpreter
from PIL import Image

import fleetfed
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.table import read_weights, write_weights

APPLICATIONS: Final[dict[str, Callable[[Any], Any]]] = {
    "pretrainedResnet_quant.tflite": lambda x: x - 128.0,
    "pretrainedResnet.tflite": lambda x: x,
    "vww_96_int8.tflite": lambda x: x - 128.0,
    "vww_96_float.tflite": lambda x: x / 255,
    "mobilenet_v1_0.25_128_quant.tflite": lambda x: x,
}
"""What the application of each file's publisher stores in the input tensor for a byte."""
SECONDS_LIMIT: Final = 1.0


def save(pictures: Any, directories: list[Path]) -> None:
    for number, (picture, directory) in enumerate(zip(pictures, directories, strict=True)):
        directory.mkdir(parents=True, exist_ok=True)
        Image.fromarray(picture).save(directory / f"{number:04}.png")


def compare_inputs(files: list[Path], pictures: Any) -> bool:
    """Compare the tensors that devices make of PNG files with those of each file's application."""
    print(f"\n{'file':<38}largest difference from the application's input")
    good = True
    with tempfile.TemporaryDirectory() as directory:
        save(pictures, [Path(directory, "0")] * len(pictures))
        for file in (each for each in files if each.name in APPLICATIONS):
            (first,) = Interpreter(str(file)).get_input_details()
            size = tuple(first["shape"][2:0:-1])
            resized = np.array([Image.fromarray(each).resize(size, Image.Resampling.BILINEAR) for each in pictures])
            try:
                data = load(DataConfig(path=Path(directory)), fleetfed.build(file, last_layers=1).card)
            except DataError as error:
                asks = "--input-range" in str(error)
                print(f"{file.name:<38}{'asks for the range' if asks else error}")
                good &= asks
                continue
            scale, zero = first["quantization"]
            ours = data.batch(np.arange(len(data)))[0] / scale + zero
            steps = float(np.abs(ours - APPLICATIONS[file.name](resized)).max())
            print(f"{file.name:<38}{steps:.3f} quantization steps (limit: 1)")
            good &= steps <= 1
    return good


def int8_accuracy(file: bytes, x: Any, y: Any) -> float:
    """Run an int8 file as an application does, without FleetFed's code."""
    interpreter = Interpreter(model_content=file)
    interpreter.allocate_tensors()
    (first,), (last,) = interpreter.get_input_details(), interpreter.get_output_details()
    (scale, zero), right = first["quantization"], 0
    for image, label in zip(x, y, strict=True):
        interpreter.set_tensor(first["index"], np.clip(np.rint(image / scale + zero), -128, 127).astype(np.int8)[None])
        interpreter.invoke()
        right += interpreter.get_tensor(last["index"]).argmax() == label
    return 100 * right / len(y)


def time_write_backs(files: list[Path]) -> bool:
    """Write changed weights back into each picture classifier."""
    print(f"\n{'file':<38}{'weights':>9}{'CPU s':>7}{'per 500,000':>13}{'original kB':>13}{'trainable kB':>14}")
    good = True
    for file in (each for each in files if each.name in APPLICATIONS):
        start = fleetfed.build(file)
        card, data = start.card, bytearray(start.model)
        factors = np.random.default_rng(0).uniform(0.9, 1.1, card.parameters).astype(np.float32)
        write_weights(data, card.table, read_weights(data, card.table) * factors)
        began = time.process_time()
        written = write_back(bytes(data), card)
        seconds = time.process_time() - began
        scaled = seconds * 500_000 / card.parameters
        sizes = f"{len(written.data) / 1000:13.0f}{len(data) / 1000:14.0f}"
        print(f"{file.name:<38}{card.parameters:9,}{seconds:7.2f}{scaled:13.2f}{sizes}")
        good &= scaled < SECONDS_LIMIT
    print(f"{'limit':<54}{SECONDS_LIMIT:13.2f}")
    return good
