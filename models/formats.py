"""Explain how to convert model files of other frameworks."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

_GUIDE: Final = "See docs/how-to/convert.md"
_TORCH: Final = (
    "is a PyTorch file. Load the module, run `litert_torch.convert(module.eval(), (x[:1],)).export('model.tflite')` "
    f"(pip install litert-torch), and use that file. {_GUIDE}. To keep PyTorch on the devices, pass the module itself "
    "to `simulate` or `fleetfed.from_torch`"
)
_REMEDIES: Final = {
    ".onnx": "is an ONNX file. Convert it with `onnx2tf -i {source} -o converted` (pip install onnx2tf), and use the "
    f"float32 .tflite file in that directory. {_GUIDE}",
    ".pt": _TORCH,
    ".pth": _TORCH,
    ".pt2": _TORCH,
}


def reject_other_formats(source: str) -> None:
    """Raise `ConfigError` with the converter's command if a model's source is a file of another framework."""
    if remedy := _REMEDIES.get(Path(source).suffix.lower()):
        raise ConfigError(f"{source} {remedy.format(source=source)}")
