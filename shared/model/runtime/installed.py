"""Find the installed TFLite runtime or PyTorch, and import it only when it is needed."""

from __future__ import annotations

import importlib
import logging
from typing import Any

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime.xnnpack import Xnnpack, start_xnnpack
from fleetfed.shared.system import extras
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)


def make_interpreter(*, num_threads: int = 1, delegate: bool = True, **source: Any) -> Any:
    """Open a .tflite in LiteRT, or else in tflite-runtime.

    Args:
        num_threads: the runtime's thread count.
        delegate: whether the runtime may use XNNPACK.
        source: ``model_path`` or ``model_content``, and any further argument of the runtime's ``Interpreter``.

    Raises:
        ConfigError: neither runtime can be imported.
        ValueError, RuntimeError: the runtime rejects the file.
    """
    runtime = load_runtime()
    if delegate:
        start_xnnpack(runtime)
    resolvers = runtime.OpResolverType
    kind = resolvers.AUTO if delegate else resolvers.BUILTIN_WITHOUT_DEFAULT_DELEGATES
    return runtime.Interpreter(num_threads=num_threads, experimental_op_resolver_type=kind, **source)


def load_runtime() -> Any:
    """Import and return the interpreter module of LiteRT, or else of tflite-runtime.

    Raises:
        ConfigError: neither runtime can be imported.
    """
    problem = ""
    for package in ("ai_edge_litert", "tflite_runtime"):
        try:
            runtime = importlib.import_module(f"{package}.interpreter")
        # A wheel for another glibc or NumPy raises errors of many types.
        except Exception as error:  # noqa: BLE001
            is_absent = isinstance(error, ModuleNotFoundError) and (error.name or "").startswith(package)
            if not is_absent:
                problem = f"the TFLite runtime {package} does not load ({type(error).__name__}: {error})"
            continue
        if problem:
            warn_once(_log, f"{problem}. {package} is used instead")
        return runtime
    problem = problem or "no TFLite runtime is installed"
    raise ConfigError(f"{problem}: pip install ai-edge-litert (or tflite-runtime on 32-bit ARM)")


def describe_runtime() -> str:
    """Return the runtime's name and version, and whether it uses XNNPACK in this process.

    Raises:
        ConfigError: no runtime loads.
    """
    runtime = load_runtime()
    package = importlib.import_module(runtime.__name__.partition(".")[0])
    state = start_xnnpack(runtime)
    warning = "warning: " if state is Xnnpack.UNUSABLE else ""
    return f"{package.__name__} {package.__version__}; {warning}{state}"


def require_torch(*, purpose: str) -> None:
    """Import PyTorch for the feature ``purpose``.

    Raises:
        ConfigError: PyTorch is not installed, or cannot be imported.
    """
    extras.require("torch", "torch", "safetensors", purpose=purpose)
    try:
        importlib.import_module("torch")
    # A wheel for another glibc or NumPy raises errors of many types.
    except Exception as error:
        raise extras.load_failure("PyTorch", error, extra="torch") from error


def load_torch_module(reference: str, *, threads: int = 1) -> Any:
    """Return the PyTorch module that the setting ``torch_module`` names; None if it is empty.

    Raises:
        ConfigError: PyTorch cannot be imported, or the setting does not give a module.
    """
    if not reference:
        return None
    require_torch(purpose="torch_module")
    from fleetfed.shared.model.torch import graph

    return graph.load_module(reference, threads)
