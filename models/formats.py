"""Explain how to convert model files of other frameworks."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

_GUIDE: Final = "See docs/how-to/convert.md"
_TORCH: Final = (
    "is a PyTorch file. Load the module, run `litert_torch.convert(module.eval(), (x,)).export('model.tflite')` "
    "with a batch x of one example, and use that file. Install litert-torch in its own environment. "
    f"{_GUIDE}. To keep PyTorch on the devices, pass the module itself to `simulate` or `fleetfed.from_torch`"
)
_REMEDIES: Final = {
    ".onnx": "is an ONNX file. Convert it with `onnx2tf -i {source} -o converted -b 1`, and use the float32 .tflite "
    "file in that directory. Keep a copy, because onnx2tf simplifies the ONNX file in place. Install onnx2tf in its "
    f"own environment, with Python 3.12 or newer. {_GUIDE}",
    ".pt": _TORCH,
    ".pth": _TORCH,
    ".pt2": _TORCH,
}


def reject_other_formats(source: str) -> None:
    """Raise `ConfigError` with the converter's command if a model's source is a file of another framework."""
    if remedy := _REMEDIES.get(Path(source).suffix.lower()):
        raise ConfigError(f"{source} {remedy.format(source=shlex.quote(source))}")
