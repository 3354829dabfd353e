"""Split a PyTorch module's tensors between the model file and the frozen base, which every machine loads itself."""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Collection, Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

import safetensors.torch
import torch
from torch import nn

from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.card import ModelCard

_PEFT_ORIGINAL_MODULE_NAME: Final = "original_module"
"""The name under which peft keeps the original of a layer whose copy it trains. The original is not hashed: it never
runs, and a new head has different random weights on every machine."""
_BASE_HASH_CACHE: Final[WeakKeyDictionary[Any, tuple[object, bytes]]] = WeakKeyDictionary()


def find_base(module: Any, trained: Collection[str]) -> dict[str, Any]:
    """Return the base by name: all parameters but the trained ones, and the buffers of wholly frozen submodules."""
    trained_ids = {
        id(parameter) for name, parameter in module.named_parameters(remove_duplicate=False) if name in trained
    }
    frozen_ids = {id(parameter) for parameter in module.parameters()} - trained_ids
    for part in module.modules():
        if (parameter_ids := {id(parameter) for parameter in part.parameters()}) and not parameter_ids & trained_ids:
            frozen_ids.update(map(id, part.buffers()))
    return {name: tensor for name, tensor in module.state_dict(keep_vars=True).items() if id(tensor) in frozen_ids}


def hash_base(module: Any, base: Mapping[str, Any]) -> bytes:
    """Return the SHA-256 of the names, dtypes, shapes and values of a module's base."""
    tensors = {name: base[name].detach() for name in sorted(base) if _PEFT_ORIGINAL_MODULE_NAME not in name.split(".")}
    # A round opens the model several times, so cache the hash. Tensor sums detect a change much faster than rehashing.
    stamp = [(name, tensor.data_ptr(), tensor.sum(dtype=torch.float32).item()) for name, tensor in tensors.items()]
    if (cached := _BASE_HASH_CACHE.get(module)) and cached[0] == stamp:
        return cached[1]
    digest = hashlib.sha256()
    for name, tensor in tensors.items():
        digest.update(json.dumps([name, str(tensor.dtype), list(tensor.shape)]).encode())
        digest.update(tensor.cpu().contiguous().view(-1).view(torch.uint8).numpy())
    _BASE_HASH_CACHE[module] = stamp, digest.digest()
    return digest.digest()


def check_base(module: Any, card: ModelCard) -> dict[str, Any]:
    """Return the module's tensors that the model file leaves out, by name.

    Raises:
        DataError: The hash of these tensors differs from the card's.
    """
    if not card.local_base:
        return {}
    base = find_base(module, {slot.name for slot in card.tensors})
    if (actual_hash := hash_base(module, base)) != card.local_base:
        raise DataError(
            DataProblem.OTHER_BASE,
            f"the PyTorch module has another frozen base than model {card.name} (expected SHA-256 "
            f"{card.local_base.hex()[:12]}, found {actual_hash.hex()[:12]}). "
            "Load the same pretrained weights with the same "
            "dtype and adapters, and restart. If frozen layers are random, use from_torch(..., send_base=True)",
        )
    return base


def copy_module(module: Any, base: Mapping[str, Any]) -> Any:
    """Return a copy of a module that shares the memory of the base's parameters. Training it leaves them unchanged."""
    # An embedding with `max_norm` rescales its weight in place, even if it is frozen, so it must not be shared.
    mutated_ids = {
        id(parameter) for part in module.modules() if getattr(part, "max_norm", None) for parameter in part.parameters()
    }
    shared = {
        id(tensor): nn.Parameter(tensor.detach(), requires_grad=False)
        for tensor in base.values()
        if type(tensor) is nn.Parameter and id(tensor) not in mutated_ids
    }
    return copy.deepcopy(module, shared)


def read_state(file: bytes) -> dict[str, Any]:
    """Return the tensors in a model file. A tied tensor is stored once, and its other names are metadata.

    Raises:
        ConfigError: The file is not a valid ``.safetensors``.
    """
    try:
        state: dict[str, Any] = safetensors.torch.load(file)
        metadata = json.loads(file[8 : 8 + int.from_bytes(file[:8], "little")]).get("__metadata__") or {}
        return state | {alias: state[name] for alias, name in json.loads(metadata.get("aliases", "{}")).items()}
    except (safetensors.SafetensorError, KeyError, ValueError, TypeError, AttributeError) as error:
        raise ConfigError(f"the model is not a valid .safetensors file: {error}") from error


def load_state(module: Any, file: bytes, base: Collection[str]) -> None:
    """Copy a model file's tensors into a module. The file must have exactly the tensors that are not in the base.

    Raises:
        ConfigError: The file's tensors differ from the module's in their names or shapes.
    """
    state = read_state(file)
    mismatch = "the PyTorch module does not match the model"
    if mismatched_names := state.keys() ^ (module.state_dict().keys() - set(base)):
        problem = (
            f"The model file {'has an unexpected' if min(mismatched_names) in state else 'lacks the'} "
            f"tensor {min(mismatched_names)}"
        )
        raise ConfigError(f"{mismatch}. {problem}. Use the same module everywhere")
    try:
        module.load_state_dict(state, strict=False)
    except RuntimeError as error:
        raise ConfigError(f"{mismatch}. {' '.join(str(error).split())[:400]}") from error
