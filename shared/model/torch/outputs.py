"""Read what a PyTorch module returns: a tensor, or tensors in mappings, tuples, lists and dataclasses."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any

import torch


def main_tensor(outputs: Any) -> Any:
    """Return the prediction: the output named ``logits``, or else the first tensor that is not named ``loss``.

    Returns:
        None if there is no such tensor.
    """
    if torch.is_tensor(outputs):
        return outputs
    parts = _parts(outputs)
    first = parts.get("logits", getattr(outputs, "logits", None))
    candidates = (first, *(part for name, part in parts.items() if name != "loss"))
    tensors = (main_tensor(candidate) for candidate in candidates if candidate is not None)
    return next((tensor for tensor in tensors if tensor is not None), None)


def select_example(outputs: Any, index: int, examples: int) -> Any:
    """Slice one example out of a batch's outputs, keeping their structure. Tensors without a batch axis stay whole."""
    if torch.is_tensor(outputs):
        return outputs[index : index + 1] if outputs.shape[:1] == (examples,) else outputs
    parts = {name: select_example(part, index, examples) for name, part in _parts(outputs).items()}
    if isinstance(outputs, Mapping):
        selected: Any = copy.copy(outputs)
        # Hugging Face's outputs forbid `update`.
        for name, part in parts.items():
            selected[name] = part
        return selected
    if isinstance(outputs, tuple | list):
        return type(outputs)(*parts.values()) if hasattr(outputs, "_fields") else type(outputs)(parts.values())
    return replace(outputs, **parts) if parts else outputs


def _parts(outputs: Any) -> dict[Any, Any]:
    if isinstance(outputs, Mapping):
        return dict(outputs)
    if isinstance(outputs, tuple | list):
        return dict(enumerate(outputs))
    return {field.name: getattr(outputs, field.name) for field in fields(outputs)} if is_dataclass(outputs) else {}
