"""Memory of a device while it trains FedKeeper's CNN (582,026 parameters, batch 10): a real process, a real broker.

The device runs as it is installed, over mutual TLS. The figures are the proportional set size (PSS) of the device and
its training process together, sampled as often as possible. The training process is one that the device started after
idle time: the very first one is a fork, and shares more memory. The device is idle once that process has ended, so this
takes two minutes of waiting. Plans have the coordinator's default quantization and sketch. The model never changes, so
the device applies no patches.

The second part is the peak of a device that trains on 252 MiB of data, for each format.

    python -m bench.training.device_memory --data mnist.npz
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from fleetfed_testing.brokers import Embedded, FleetPki, Mosquitto
from fleetfed_testing.lone_gateway import LoneGateway, write_settings
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import manifest_of, plan_for

from bench.support.process_usage import children, memory_mb, pss_alone_mb
from fleetfed.broker.mosquitto import find_mosquitto
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.coordinator.config import ClipConfig
from fleetfed.cloud_coordinator.coordinator.settings.aggregation import PlainConfig, SecureConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState, History
from fleetfed.cloud_coordinator.coordinator.training.plan import make_plan, training_purpose
from fleetfed.models import zoo
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Mode, Optimizer, Training

LIMITS = {"training_peak_mb": 136, "idle_mb": 60, "data_peak_mib": 400}
"""A few percent above the measured figures (132 MB, 58 MB and 395 MiB), so that growth is noticed.

Training takes a second interpreter, because the process that reads the data must hold no key. The last figure is one
copy of the data plus the resident sizes of both processes, which are about 130 MiB."""
DATA_MIB = 252
SENSOR = """
import numpy as np

def batches():
    rng = np.random.default_rng(0)
    for _ in range(1000):
        yield rng.random((1000, 8, 8, 1), "float32"), rng.integers(0, 10, 1000)
"""


def write_large_data(directory: Path, kind: str) -> str:
    """Write a million examples for the model ``digits`` (half as many of float64); return the ``[data]`` table."""
    rng = np.random.default_rng(0)
    x, y = rng.random((1_000_000, 8, 8, 1), "float32"), np.arange(1_000_000) % 10
    np.save(directory / "y.npy", y)
    match kind:
        case "npz":
            np.savez(directory / "data", x=x, y=y)
        case "npz of float64":
            np.savez(directory / "data", x=x[::2].astype("float64"), y=y[::2])
        case "npy":
            np.save(directory / "x.npy", x)
            return 'path = "x.npy"\nlabels = "y.npy"'
        case "idx":
            header = b"\0\0\x0d\x04" + np.array(x.shape, ">u4").tobytes()
            (directory / "x.idx").write_bytes(header + x.astype(">f4").tobytes())
            return 'path = "x.idx"\nlabels = "y.npy"'
        case "csv":
            rows = "".join(",".join(f"{value:.1f}" for value in row.flat) + ",1\n" for row in x[:1000])
            with (directory / "data.csv").open("w") as file:
                file.writelines([",".join(f"p{n}" for n in range(64)) + ",label\n", *[rows] * 1000])
            return 'path = "data.csv"'
        case "function":
            (directory / "sensor.py").write_text(SENSOR)
            return 'function = "sensor:batches"'
    return 'path = "data.npz"'


FORMATS = ("npz", "npz of float64", "npy", "idx", "csv", "function")


@contextlib.contextmanager
def running_device(directory: Path, data: str) -> Iterator[tuple[LoneGateway, int]]:
    """Run a device with this ``[data]`` table; provide its gateway and its process id."""
    pki = FleetPki(directory / "pki")
    broker: Any = (Embedded if find_mosquitto() is None else Mosquitto)(directory / "broker", pki)
    fleet = SignedFleet(live=True, policy=Policy(modes=tuple(Mode)))
    gateway = LoneGateway(broker.config("g-north", MemberRole.GATEWAY), fleet)
    device = fleet.identity("d-1", Role.DEVICE)
    settings = write_settings(directory, device, broker.config("d-1"), f"[data]\n{data}")
    program = Path(sys.executable).with_name("fleetfed-device")
    process = subprocess.Popen([program, "run", "--config", settings, "--log-level", "warning"])
    try:
        gateway.wait(lambda: "d-1" in gateway.presence)
        yield gateway, process.pid
    finally:
        process.terminate()
        process.wait()
        gateway.close()
        broker.stop()


def data_peak_mib(kind: str) -> float:
    """Sum of the peak resident sizes of both processes, which counts what they share twice."""
    loaded = zoo.load("digits")
    manifest, blobs = manifest_of(loaded.data, loaded.card, version=1, sha256=hashlib.sha256(loaded.data).digest())
    with (
        tempfile.TemporaryDirectory() as name,
        running_device(Path(name), write_large_data(Path(name), kind)) as (gateway, pid),
    ):
        gateway.publish_model(manifest, blobs)
        masks, encoding = gateway.fleet.secure(minimum_cohort=5), default_encoding(loaded.card, 1, secure=True)
        plan = plan_for(loaded.card, manifest, seconds=900, training=Training(max_steps=1000), secure=masks, **encoding)
        gateway.publish_cosign(plan, gateway.publish_plan(plan))
        gateway.wait(lambda: gateway.updates, timeout=900)
        return round(memory_mb(pid, "VmHWM", "status") * 1e6 / 2**20)


def write_data(path: Path, source: Path | None, examples: int) -> str:
    if source is None:
        rng = np.random.default_rng(0)
        np.savez(path, x=rng.integers(0, 256, (examples, 28, 28), dtype=np.uint8), y=rng.integers(0, 10, examples))
        return f"{examples} random images"
    with np.load(source) as mnist:
        # Two digits, as in FedKeeper's setting of two shards of labels per client.
        wanted = np.flatnonzero(mnist["y_train"] < 2)[:examples]
        np.savez(path, x=mnist["x_train"][wanted], y=mnist["y_train"][wanted])
    return f"{examples} images of MNIST"


def default_encoding(card: ModelCard, number: int, *, secure: bool) -> dict[str, Any]:
    """Return the quantization and sketch that a coordinator with ten devices chooses for round ``number``."""
    bits = ClipConfig().first_bits if number == 1 else 8
    clips = ClipState(bits=bits, clips=(0.05,) * len(card.tensors))
    plan = make_plan(
        RoundConfig(aggregation=SecureConfig() if secure else PlainConfig()),
        training_purpose(
            RoundConfig(aggregation=SecureConfig() if secure else PlainConfig()),
            base=SimpleNamespace(version=1, sha256=bytes(32), clips=clips),
            card=card,
            history=History(since=1, rounds=number - 1),
            devices=10,
        ),
        devices=10,
        number=number,
        tiers=1,
        now=0,
        nonce=bytes(16),
    )
    return {"quantization": plan.train.quantization, "sketch": plan.train.sketch}


def measure(
    directory: Path, *, source: Path | None, examples: int, rounds: int, model: str, secure: bool
) -> dict[str, Any]:
    loaded = zoo.load(model)
    what = write_data(directory / "data.npz", source, examples)
    manifest, blobs = manifest_of(loaded.data, loaded.card, version=1, sha256=hashlib.sha256(loaded.data).digest())
    samples: list[float] = []
    resident: list[float] = []
    with running_device(directory, 'path = "data.npz"') as (gateway, pid):

        def idle_mb() -> float:
            while children(pid):
                time.sleep(1)
            # A single reading can be 9 MB above the settled figure.
            readings = []
            for _ in range(5):
                readings.append(pss_alone_mb(pid))
                time.sleep(1)
            return min(readings)

        waiting = idle_mb()
        gateway.publish_model(manifest, blobs)
        for number in range(1, rounds + 1):
            training = Training(optimizer=Optimizer.ADAM if number % 2 else Optimizer.SGD, learning_rate=0.001)
            masks: dict[str, Any] = {"secure": gateway.fleet.secure(minimum_cohort=5)} if secure else {}
            encoding = default_encoding(loaded.card, number, secure=secure)
            plan = plan_for(loaded.card, manifest, round_=number, seconds=300, training=training, **masks, **encoding)
            plan_hash = gateway.publish_plan(plan)
            if secure:
                gateway.publish_cosign(plan, plan_hash)

            def answered(number: int = number) -> bool:
                samples.append(pss_alone_mb(pid))
                resident.append(memory_mb(pid, "Rss"))
                return len(gateway.updates) >= number

            gateway.wait(answered, timeout=300)
            gateway.end_round(number, plan_hash)
        idle, idle_resident = idle_mb(), memory_mb(pid, "Rss")
    status = json.loads((directory / "state" / "status.json").read_text())
    return {
        "model": model,
        "mode": "secure" if secure else "plain",
        "parameters": loaded.card.parameters,
        "batch": loaded.card.batch,
        "data": what,
        "rounds": rounds,
        "steps": sum(row["steps"] for row in status["rounds"]),
        "seconds_per_round": round(
            sum(row["train_ended"] - row["train_started"] for row in status["rounds"]) / 1000 / rounds, 2
        ),
        "update_bytes_mean": round(float(np.mean([row["update_bytes"] for row in status["rounds"]]))),
        "waiting_mb": round(waiting, 1),
        "training_median_mb": round(float(np.median(samples)), 1),
        "training_peak_mb": round(max(samples), 1),
        "training_peak_rss_mb": round(max(resident), 1),
        "idle_mb": round(idle, 1),
        "idle_rss_mb": round(idle_resident, 1),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, help="mnist.npz; random images without it")
    parser.add_argument("--examples", type=int, default=600, help="images on the device (600 as in FedKeeper)")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--model", default="fedkeeper_cnn", choices=zoo.MODEL_NAMES)
    parser.add_argument("--plain", action="store_true", help="without secure aggregation")
    parser.add_argument("--formats", nargs="+", default=FORMATS, choices=FORMATS, help="of the large data")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        result = measure(
            Path(directory),
            source=options.data,
            examples=options.examples,
            rounds=options.rounds,
            model=options.model,
            secure=not options.plain,
        )
    peaks = {kind: data_peak_mib(kind) for kind in options.formats}
    result |= {"data_peaks_mib": peaks, "data_peak_mib": max(peaks.values()), "limits": LIMITS}
    result["met"] = all(result[key] <= limit for key, limit in LIMITS.items())
    if options.json:
        print(json.dumps(result))
    else:
        print(
            f"{result['model']}: {result['parameters']:,} parameters, batch {result['batch']}, {result['data']}, "
            f"{result['rounds']} {result['mode']} rounds (Adam and SGD in turn), {result['steps']} steps, "
            f"{result['seconds_per_round']} s and {result['update_bytes_mean']:,} bytes per round"
        )
        for label, key, unit in (
            ("idle, without a model", "waiting_mb", "MB"),
            ("during rounds, median", "training_median_mb", "MB"),
            ("during rounds, peak", "training_peak_mb", "MB"),
            ("  sum of resident sizes", "training_peak_rss_mb", "MB"),
            ("idle, after the rounds", "idle_mb", "MB"),
            ("  resident size", "idle_rss_mb", "MB"),
            (f"peak for {DATA_MIB} MiB of data", "data_peak_mib", "MiB"),
        ):
            print(f"  {label:28} {result[key]:6.1f} {unit}" + (f"   (limit {LIMITS[key]})" if key in LIMITS else ""))
        print("    " + ", ".join(f"{kind} {peak}" for kind, peak in result["data_peaks_mib"].items()))
    return 0 if result["met"] else 1


if __name__ == "__main__":
    sys.exit(main())
