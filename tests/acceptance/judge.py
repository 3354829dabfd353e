"""Look at what a user gets, with a plain MQTT client and a plain runtime. This imports nothing of FleetFed."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import numpy as np
from ai_edge_litert.interpreter import Interpreter


def results(container: str, seconds: int = 3) -> dict[str, list[dict[str, Any]]]:
    """Return each pump's new results at a machine's broker, by topic."""
    listen = ("mosquitto_sub", "-v", "-R", "-t", "fleetfed/+/+/result", "-W", str(seconds))
    done = subprocess.run(("docker", "exec", container, *listen), capture_output=True, text=True, check=False)
    heard: dict[str, list[dict[str, Any]]] = {}
    for line in done.stdout.splitlines():
        topic, _, payload = line.partition(" ")
        heard.setdefault(topic, []).append(json.loads(payload))
    return heard


def accuracy(container: str, examples: Path) -> float:
    """Return the share of the examples that a machine's released file classifies correctly."""
    content = subprocess.check_output(("docker", "exec", container, "cat", "/var/lib/fleetfed/release/model.tflite"))
    model = Interpreter(model_content=content)
    model.allocate_tensors()
    (source,) = model.get_input_details()
    (scores,) = model.get_output_details()
    correct = []
    with np.load(examples) as data:
        for x, y in zip(data["x"], data["y"], strict=True):
            model.set_tensor(source["index"], x.reshape(source["shape"]).astype(np.float32))
            model.invoke()
            correct.append(model.get_tensor(scores["index"]).argmax() == y)
    return float(np.mean(correct))
