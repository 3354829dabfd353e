"""Run ``fleetfed-device`` as a device that masks random numbers in place of its updates."""

from __future__ import annotations

import runpy
from dataclasses import replace
from typing import Any
from unittest import mock

import numpy as np

from fleetfed.device.modes.base import NoPrivacy

_honest = NoPrivacy.quantize


def _garbage(*arguments: Any, **options: Any) -> Any:
    made = _honest(*arguments, **options)
    return replace(made, values=np.random.default_rng(0).integers(-(2**30), 2**30, made.values.size))


if __name__ == "__main__":
    with mock.patch.object(NoPrivacy, "quantize", _garbage):
        runpy.run_module("fleetfed.device", run_name="__main__")
