"""Find out whether the TFLite runtime uses XNNPACK. Without it, training takes up to 13 times as long."""

from __future__ import annotations

import base64
import logging
import re
from enum import StrEnum
from functools import cache
from types import ModuleType
from typing import Final

from fleetfed.shared.system.stderr import filtered_stderr

_log = logging.getLogger(__name__)

_PROBE_MODEL: Final = base64.b64decode(
    "GAAAAFRGTDMAAA4AFAAQAAwACAAAAAQADgAAABAAAAAcAAAAEAEAAAMAAAABAAAACAAAAAQABAAEAAAAAQAAABAAAAAMABQAEAAMAAgABAAMAAAAEA"
    "AAAFwAAABgAAAAZAAAAAIAAAAwAAAABAAAAOL///8IAAAADAAAAAEAAAACAAAAAQAAAAEAAAAAAAoADAAAAAgABAAKAAAACAAAAAwAAAABAAAAAQAA"
    "AAEAAAAAAAAAAQAAAAIAAAABAAAAAAAAAAMAAABQAAAAJAAAAAQAAADI////CAAAAAwAAAABAAAAYwAAAAEAAAABAAAA5P///wgAAAAMAAAAAQAAAG"
    "IAAAABAAAAAQAAAAwADAAIAAAAAAAEAAwAAAAIAAAADAAAAAEAAABhAAAAAQAAAAEAAAABAAAAEAAAAAwADAALAAAAAAAEAAwAAAAOAAAAAAAADg=="
)
"""A .tflite of two LOGISTIC operators in a row, on one float32. Its tensors are numbered 0, 1 and 2."""
_PROBE_MIDDLE_TENSOR_INDEX: Final = 1
_STARTED_MESSAGE_PATTERN: Final = re.compile(r"^INFO: Created TensorFlow Lite XNNPACK delegate for CPU\.$")
"""The runtime prints this once per process. Filtering it during the probe is therefore enough."""


class Xnnpack(StrEnum):
    """The state of XNNPACK in this process, as text for display."""

    IN_USE = "XNNPACK is in use"
    ABSENT = "XNNPACK is not part of this build"
    UNUSABLE = (
        "XNNPACK cannot start, so models run several times slower. Let this process read /proc/cpuinfo and "
        "/sys/devices/system/cpu. Under systemd, remove ProcSubset=pid from its unit"
    )


@cache
def start_xnnpack(runtime: ModuleType) -> Xnnpack:
    """Try XNNPACK once in a runtime's interpreter module. Log a warning if the runtime has it but cannot use it."""
    with filtered_stderr(_STARTED_MESSAGE_PATTERN) as error_output:
        interpreter = runtime.Interpreter(model_content=_PROBE_MODEL, num_threads=1)
        interpreter.allocate_tensors()
    try:
        interpreter.get_tensor(_PROBE_MIDDLE_TENSOR_INDEX)
    except ValueError:
        # The runtime allocates no tensor between two operators that it has delegated.
        return Xnnpack.IN_USE
    # Every build of LiteRT has XNNPACK, but not every build of tflite-runtime.
    if runtime.__name__.startswith("tflite_runtime") and not error_output:
        return Xnnpack.ABSENT
    _log.warning("%s", Xnnpack.UNUSABLE)
    return Xnnpack.UNUSABLE
