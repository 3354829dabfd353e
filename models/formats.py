"""Explain how to convert model files of other frameworks."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

_CONVERSION_GUIDE_HINT: Final = "See docs/how-to/convert.md"
_PYTORCH_REMEDY: Final = (
    "is a PyTorch file. Load the module, run `litert_torch.convert(module.eval(), (x,)).export('model.tflite')` "
    "with a batch x of one example, and use that file. Install litert-torch in its own environment. "
    f"{_CONVERSION_GUIDE_HINT}. To keep PyTorch on the devices, "
    "pass the module itself to `simulate` or `fleetfed.from_torch`"
)
_REMEDY_BY_SUFFIX: Final = {
    ".onnx": "is an ONNX file. Convert it with `onnx2tf -i {source} -o converted -b 1`, and use the float32 .tflite "
    "file in that directory. Keep a copy, because onnx2tf simplifies the ONNX file in place. Install onnx2tf in its "
    f"own environment, with Python 3.12 or newer. {_CONVERSION_GUIDE_HINT}",
    ".pt": _PYTORCH_REMEDY,
    ".pth": _PYTORCH_REMEDY,
    ".pt2": _PYTORCH_REMEDY,
}


def reject_other_formats(source: str) -> None:
    """Raise `ConfigError` with the converter's command if a model's source is a file of another framework."""
    if remedy := _REMEDY_BY_SUFFIX.get(Path(source).suffix.lower()):
        raise ConfigError(f"{source} {remedy.format(source=shlex.quote(source))}")
