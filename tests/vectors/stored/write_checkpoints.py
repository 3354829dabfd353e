"""Checkpoints of two simulations that start from an ordinary int8 file: one from Python, and one from the command."""

from __future__ import annotations

import contextlib
import hashlib
import shutil

import msgpack
import numpy as np
from fleetfed_testing.deployed import digits

import fleetfed
from tests.vectors.stored.processes import Processes
from tests.vectors.stored.write_deployed import EXAMPLE

MODEL = "digits_int8.tflite"
ROUNDS = 2


def simulate(rounds, checkpoint="python.checkpoint"):
    """Make the call that wrote ``python.checkpoint``, in the fixture's directory."""
    with np.load("digits.npz") as arrays:
        devices = [(arrays["x"][n::5], arrays["y"][n::5]) for n in range(5)]
    return fleetfed.simulate(MODEL, devices, rounds=rounds, checkpoint=checkpoint, progress=False)


def command(rounds):
    """Return the command that wrote ``command.checkpoint``."""
    return f"simulate {MODEL} digits.npz --devices 5 --rounds {rounds} --checkpoint command.checkpoint"


def _describe(path):
    stored = msgpack.unpackb(path.read_bytes()[32:])
    assert len(stored["history"]) == ROUNDS
    return {"history": stored["history"], "sha256": hashlib.sha256(stored["model"]).hexdigest()}


def write(directory):
    shutil.copy(EXAMPLE / MODEL, directory)
    x, y = digits(600, 1000, shift=1)
    np.savez(directory / "digits.npz", x=x, y=y)
    with contextlib.chdir(directory):
        simulate(ROUNDS)
    Processes(directory).run(command(ROUNDS))
    return {path.stem: _describe(path) for path in directory.glob("*.checkpoint")}
