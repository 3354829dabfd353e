"""Find the installed TFLite runtime or PyTorch, and import it only when it is needed."""

from __future__ import annotations

import contextlib
import importlib
import os
import threading
from collections.abc import Iterator
from typing import Any

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras


def make_interpreter(*, num_threads: int = 1, delegate: bool = True, **source: Any) -> Any:
    """Open a .tflite in LiteRT, or else in tflite-runtime.

    Args:
        num_threads: the runtime's thread count.
        delegate: whether it may use XNNPACK.
        source: ``model_path`` or ``model_content``.

    Raises:
        ConfigError: neither loads.
        ValueError, RuntimeError: the runtime rejects the file.
    """
    runtime = load_runtime()
    resolvers = runtime.OpResolverType
    kind = resolvers.AUTO if delegate else resolvers.BUILTIN_WITHOUT_DEFAULT_DELEGATES
    return runtime.Interpreter(num_threads=num_threads, experimental_op_resolver_type=kind, **source)


def load_runtime() -> Any:
    """Import and return the interpreter module of LiteRT, or else of tflite-runtime.

    Raises:
        ConfigError: neither loads.
    """
    problem = "no TFLite runtime is installed"
    for package in ("ai_edge_litert", "tflite_runtime"):
        try:
            return importlib.import_module(f"{package}.interpreter")
        # A wheel for another glibc or NumPy raises errors of many types.
        except Exception as error:  # noqa: BLE001
            is_absent = isinstance(error, ModuleNotFoundError) and (error.name or "").startswith(package)
            if not is_absent:
                problem = f"the TFLite runtime {package} does not load ({type(error).__name__}: {error})"
    raise ConfigError(f"{problem}: pip install ai-edge-litert (or tflite-runtime on 32-bit ARM)")


_MOVING_STDERR = threading.RLock()


@contextlib.contextmanager
def silent_stderr() -> Iterator[None]:
    """Keep the runtime's start-up notes off stderr.

    The runtimes write them from C++ to the file descriptor and offer no switch. Set FLEETFED_RUNTIME_LOG to see them.
    """
    if os.environ.get("FLEETFED_RUNTIME_LOG"):
        yield
        return
    # Without the lock, a second thread would keep the first one's /dev/null and put that back last.
    with _MOVING_STDERR, _stderr_to_null():
        yield


@contextlib.contextmanager
def _stderr_to_null() -> Iterator[None]:
    try:
        kept = os.dup(2)
    except OSError:  # a daemon may run without stderr
        yield
        return
    try:
        sink = os.open(os.devnull, os.O_WRONLY)
        try:
            os.dup2(sink, 2)
        finally:
            os.close(sink)
        yield
    finally:
        os.dup2(kept, 2)
        os.close(kept)


def load_torch_module(reference: str, *, threads: int = 1) -> Any:
    """Return the PyTorch module that the setting ``torch_module`` names; None if it is empty.

    Raises:
        ConfigError: PyTorch is not installed, or the setting does not give a module.
    """
    if not reference:
        return None
    extras.require("torch", "torch", "safetensors", purpose="torch_module")
    from fleetfed.shared.model import torch_graph

    return torch_graph.load_module(reference, threads)
