"""Covers a device and a gateway on ARM processors in a fleet on this one: what they send and hold is bit-identical.

Real roles and a real TFLite runtime, from wheels for that processor, under QEMU 10.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import few_steps, written_back
from fleetfed_testing.emulation import EmulatedSystem
from fleetfed_testing.enrollment import EnrollmentHarness
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.small_graphs import Writer, numbers

from fleetfed.models import zoo
from fleetfed.models.export.graph import encode
from fleetfed.models.importer.build import build
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire import compression
from tests.packages.builds import code_package, library_package

pytestmark = [
    pytest.mark.emulated,
    pytest.mark.timeout(3600),
    pytest.mark.parametrize("arch", ["arm64", "armhf"]),
]

SECURE: dict[str, Any] = {"mode": "secure", "minimum_cohort": 2, "minimum_owners": 1}


async def start(fleet: LocalFleet, foreign: EmulatedSystem | None, *names: str) -> None:
    """Start a fleet, and those who are named in there."""
    await fleet.start(without=names if foreign else ())
    if foreign:
        for name in names:
            await foreign.start(fleet, name)


@pytest.mark.smoke
async def test_arm_device_trains_and_contributes_to_a_round(tmp_path: Path, arch: str) -> None:
    foreign = EmulatedSystem(arch)
    async with prepared(tmp_path / "fleet", devices=2, cohort=2, rounds=SECURE) as fleet:
        fleet.learn_digits()
        await start(fleet, foreign, "d-02")
        await fleet.begin()
        fact = await fleet.finished()
        assert (fact["outcome"], fact["contributors"]) == ("committed", 2)
        await fleet.held_by_all(2)
        (row,) = fleet.directory.status("d-02")["rounds"]
        assert row["outcome"] == "accepted"


def pooling_network() -> bytes:
    """Return an ordinary .tflite with three kinds of convolutions and both kinds of pooling."""
    write, moves = Writer(1, 8, 8, 1), {"strideH": 1, "strideW": 1, "fusedActivationFunction": 1}
    pool: dict[str, Any] = {"options": "Pool2D", "strideH": 2, "strideW": 2, "filterHeight": 2, "filterWidth": 2}
    x = write("CONV_2D", 0, numbers(4, 3, 3, 1), numbers(4), shape=(1, 8, 8, 4), options="Conv2D", **moves)
    x = write("MAX_POOL_2D", x, shape=(1, 4, 4, 4), **pool)
    depthwise: dict[str, Any] = {"options": "DepthwiseConv2D", "depthMultiplier": 2, "strideH": 1, "strideW": 1}
    x = write("DEPTHWISE_CONV_2D", x, numbers(1, 3, 3, 8) / 12, numbers(8) / 4, shape=(1, 4, 4, 8), **depthwise)
    # Behind a ReLU that never clips, the next normalization would leave the offset a gradient of rounding errors.
    x = write("TANH", x, shape=(1, 4, 4, 8))
    x = write("CONV_2D", x, numbers(6, 1, 1, 8) / 3, numbers(6), shape=(1, 4, 4, 6), options="Conv2D", **moves)
    x = write("AVERAGE_POOL_2D", x, shape=(1, 2, 2, 6), **pool)
    x = write("FULLY_CONNECTED", x, numbers(3, 24) / 5, numbers(3), shape=(1, 3), options="FullyConnected")
    write("SOFTMAX", x, shape=(1, 3), options="Softmax", beta=1.0)
    return encode(write.graph.model)


def unpack(name: str, directory: Path) -> Path:
    """Write the built-in CNN, an imported one, or a model of `tests/vectors`, with its card."""
    if name == "imported":
        examples = np.random.default_rng(1).random((64, 8, 8, 1), dtype=np.float32)
        return build(pooling_network(), ImportOptions(name=name, examples=examples)).save(directory)
    path, stored = directory / f"{name}.tflite", Path(__file__).parents[1] / "vectors" / f"task_{name}"
    if name == "digits":
        card, data = zoo.load_card(name), zoo.load(name).data
    else:
        card = ModelCard.decode(stored.with_suffix(".card").read_bytes())
        data = compression.decompress(stored.with_suffix(".tflite.zst").read_bytes(), size=card.file_bytes)
    path.write_bytes(data)
    path.with_suffix(".card").write_bytes(card.encode())
    return path


@pytest.mark.parametrize("name", ["digits", "lstm", "depthwise", "imported"])
def test_training_on_arm_matches_the_host_within_tolerance(tmp_path: Path, arch: str, name: str) -> None:
    model = unpack(name, tmp_path)
    EmulatedSystem(arch).run("-m", "fleetfed_testing.few_steps", model, tmp_path / "there.npz")
    card, here = ModelCard.decode(model.with_suffix(".card").read_bytes()), few_steps.updates(model)
    # Batch normalization cancels the bias in front of it, so its true gradient is 0 and the computed one is rounding
    # noise, which Adam scales up to whole steps. The moving mean follows that bias, so the model's output stays.
    drifts = [slot.name == "depthwise/bias" or slot.name.endswith("moving_mean") for slot in card.tensors]
    noise = np.repeat(drifts, [slot.size for slot in card.tensors])
    with np.load(tmp_path / "there.npz") as there:
        for rule, wanted in here.items():
            error = (there[rule] - wanted) / np.linalg.norm(wanted)
            whole, rest = np.linalg.norm(error), np.linalg.norm(error[~noise])
            print(f"{arch} {name} {rule}: relative error {whole:.1e}, without that bias {rest:.1e}")
            assert (rest if "Adam" in rule else whole) < 1e-4, rule


def test_write_back_on_arm_gives_the_hosts_bytes_and_they_run(tmp_path: Path, arch: str) -> None:
    written_back.leave(tmp_path)
    EmulatedSystem(arch).run("-m", "fleetfed_testing.written_back", tmp_path)


async def models(path: Path, foreign: EmulatedSystem | None) -> list[str]:
    """SHA-256 of the model after each of two masked rounds, with one gateway and one device in there."""
    async with prepared(path, devices=2, cohort=2, trainer="repeatable", seed=7, rounds=SECURE) as fleet:
        await start(fleet, foreign, "g-north")
        digests = []
        for number in (1, 2):
            await fleet.begin()
            assert (await fleet.finished(number))["contributors"] == 2
            digests.append(await fleet.held_by_all(number + 1))
        return digests


async def test_arm_gateway_produces_the_same_models_as_a_host_gateway(tmp_path: Path, arch: str) -> None:
    foreign = EmulatedSystem(arch)
    assert await models(tmp_path / "there", foreign) == await models(tmp_path / "here", None)


def test_arm_device_enrolls_with_request_and_response_files(tmp_path: Path, arch: str) -> None:
    foreign = EmulatedSystem(arch)
    enrollment = EnrollmentHarness(tmp_path)
    command: tuple[str | Path, ...] = ("-m", "fleetfed.cli", "join", enrollment.invitation(), "--dir", tmp_path)
    request, answer = tmp_path / "d.request", tmp_path / "d.answer"
    foreign.run(*command, "--request", request)
    answer.write_bytes(enrollment.enroller.answer(request.read_bytes(), now=unix_ms()))
    foreign.run(*command, "--response", answer)
    assert Identity.load(tmp_path / "device" / "identity").certificate.site == "north"


def test_arm_packages_train_with_only_their_own_libraries(tmp_path: Path, arch: str) -> None:
    system = EmulatedSystem(arch).root
    for package in (library_package("runtime", arch), code_package("1.0", tmp_path)):
        subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    python = tmp_path / "opt/fleetfed/unpacked/bin/python3"
    qemu, program = "qemu-aarch64", python
    environment = {}
    if arch == "armhf":
        qemu, program = "qemu-arm", system / python.readlink().relative_to("/")
        # QEMU does not redirect the statx of 32-bit programs, so Debian's directories need their real paths.
        debian = (python.parents[1] / "lib/python3.11/site-packages/debian.pth").read_text().strip()
        environment = {"PYTHONHOME": f"{system}/usr", "PYTHONPATH": f"{system}{debian}"}
    data = Path(__file__).parents[2] / "deploy/compose/digits/1.npz"
    (tmp_path / "device.toml").write_text(f'[data]\npath = "{data}"\n')
    emulated = [str(each) for each in (system.parent / "qemu/usr/bin" / qemu, "-L", system, "-0", python, program)]
    imports = "import bz2, ctypes, lzma, sqlite3, ssl, fleetfed.cli.join.command, fleetfed.gateway.runtime"
    subprocess.run([*emulated, "-c", imports], env=environment, cwd=tmp_path, check=True)
    check = ["-m", "fleetfed.device", "check", "--config=device.toml", f"--model={unpack('digits', tmp_path)}"]
    assert "step" in subprocess.check_output([*emulated, *check], env=environment, cwd=tmp_path, text=True)
