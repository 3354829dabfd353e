"""Explain what to do with model files that are not Keras models."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

_TORCH: Final = (
    "is a PyTorch file. Pass the module itself to `simulate` or `fleetfed.from_torch`. See docs/how-to/pytorch.md"
)
_REMEDIES: Final = {
    ".onnx": "is an ONNX file, which has no training graph. Use the Keras or PyTorch model that it was exported from, "
    "or write a trainer for ONNX Runtime. See docs/how-to/trainers.md",
    ".pt": _TORCH,
    ".pth": _TORCH,
    ".pt2": _TORCH,
    ".tflite": "has no .card file next to it, and an ordinary .tflite cannot be trained. Run `fleetfed model build` on "
    "the Keras model that it was converted from. See docs/how-to/models.md",
}


def reject_other_formats(source: str) -> None:
    """Raise `ConfigError` with a remedy if a model's source is a file of another framework or a plain .tflite."""
    path = Path(source)
    if path.suffix == ".tflite" and (not path.exists() or path.with_suffix(".card").exists()):
        return
    if remedy := _REMEDIES.get(path.suffix.lower()):
        raise ConfigError(f"{source} {remedy}")
