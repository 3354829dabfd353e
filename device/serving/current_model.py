"""Use the fleet's released model in an application; no identity or configuration is needed.

::

    from fleetfed.device import CurrentModel

    model = CurrentModel("/var/lib/fleetfed/release")
    scores = model.predict(x)  # one example, or a batch
    print(model.classify(x), model.version)

The first `predict` after a release loads the new version.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fleetfed.device.training.anomaly import FEWEST_EXAMPLES, Anomaly, reconstruction_errors
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime import make_interpreter, silent_stderr

_log = logging.getLogger(__name__)

DIRECTORY: Final = Path("/var/lib/fleetfed/release")
"""The directory of releases in FleetFed's images and its Ansible role."""
_ATTEMPTS: Final = 5
"""Attempts to open the files, which a release may replace meanwhile."""

Stamp = tuple[int, int]


@dataclass(frozen=True, slots=True)
class _Loaded:
    """One version in memory; ``run`` is None if neither a TFLite runtime nor a module runs it."""

    path: Path
    about: Mapping[str, Any]
    run: Any


class CurrentModel:
    """The released model on this device. It is thread-safe, and runs one call at a time.

    Args:
        directory: The ``release`` directory in the device's state directory.
        threads: The number of TFLite threads.
        module: The ``torch.nn.Module``, if the fleet trains one. Each version is loaded into a copy of it.

    Raises:
        ConfigError: The released model cannot be read.
    """

    def __init__(self, directory: str | Path = DIRECTORY, *, threads: int = 1, module: Any = None) -> None:
        self._directory = Path(directory)
        self._threads = threads
        self._module = module
        self._guard = threading.Lock()
        self._loaded: _Loaded | None = None
        self._seen: Stamp | None = None
        with self._guard:
            # An application may start before the first release.
            if self._stamp() is not None:
                self._refresh()

    def predict(self, x: ArrayLike | Mapping[str, ArrayLike]) -> Any:
        """Run the latest released version.

        Args:
            x: One example in the model's input shape, or a batch of shape (n, ...). Scale it like the device's training
                data. For a model with several inputs, pass a mapping keyed by input name.

        Returns:
            Class scores or regression outputs, as float32 of shape ``output_shape`` (see `about`). A batch adds a
            leading dimension. A model with several outputs returns a dict of such arrays, keyed by output name.

        Raises:
            ConfigError: There is no model yet, or ``x`` does not fit it.
        """
        return self._predict(x)[1]

    def anomaly(self, x: ArrayLike, *, threshold: float | None = None) -> Anomaly:
        """Compare an autoencoder's reconstruction error with those of this device's held-out examples.

        Args:
            x: One example or a batch, as for `predict`.
            threshold: The largest normal error. Defaults to the threshold that the device computed for this version.

        Raises:
            ConfigError: `predict` failed, the model is not an autoencoder, or the device has no threshold yet.
        """
        about, outputs = self._predict(x)
        if "anomaly" not in about:
            raise ConfigError(f"anomaly() needs an autoencoder, but {about['name']} is not one. Use predict()")
        if threshold is None and about["anomaly"] is None:
            raise ConfigError(
                f"version {about['version']} has no anomaly threshold yet, because the device has fewer than "
                f"{FEWEST_EXAMPLES} held-out examples. Add normal examples, or pass `threshold`"
            )
        arrays, one = _batch(x, about["inputs"])
        errors = reconstruction_errors(arrays[about["inputs"][0]["name"]], outputs, about["inputs"][0]["std"])
        limit = about["anomaly"]["threshold"] if threshold is None else threshold
        return Anomaly(float(errors[0]) if one else errors, limit)

    def _predict(self, x: ArrayLike | Mapping[str, ArrayLike]) -> tuple[Mapping[str, Any], Any]:
        """Return ``model.json`` and the outputs of the same version, whatever other threads load meanwhile."""
        with self._guard:
            loaded = self._refresh()
            if loaded.run is None:
                raise ConfigError(
                    f"{loaded.path} is not a TFLite model. Pass `module` for PyTorch, or load it yourself"
                )
            arrays, one = _batch(x, loaded.about["inputs"])
            outputs = {name: each[0] if one else each for name, each in loaded.run(**arrays).items()}
        return loaded.about, outputs if len(outputs) > 1 else outputs["scores"]

    def classify(self, x: ArrayLike | Mapping[str, ArrayLike]) -> Any:
        """Return the name of an example's class (see `classes`), or a list of them for a batch.

        Of several outputs, the first that has classes is used.

        Raises:
            ConfigError: `predict` failed, or the model is not a classifier.
        """
        outputs, about = self.predict(x), self.about
        scores = outputs[about["output"]] if isinstance(outputs, dict) else outputs
        if about["task"] != "classification":
            raise ConfigError(f"{about['name']} is a {about['task']} model and has no classes. Use predict()")
        if scores.shape[-1] > 1:
            numbers = scores.argmax(axis=-1)
        else:
            # A single score is that of the second of two classes.
            numbers = (scores[..., 0] > (0.5 if about["probabilities"] else 0.0)).astype(np.intp)
        return np.array(self.classes)[numbers].tolist()

    @property
    def about(self) -> Mapping[str, Any]:
        """The content of ``model.json`` for the loaded version, which the last `predict` used.

        Raises:
            ConfigError: There is no model yet.
        """
        return self._in_use().about

    @property
    def path(self) -> Path:
        """The path of the loaded model file."""
        return self._in_use().path

    @property
    def version(self) -> int:
        """The loaded version, or 0 if there is none."""
        loaded = self._loaded
        return int(loaded.about["version"]) if loaded else 0

    @property
    def name(self) -> str:
        """The model's name."""
        return str(self.about["name"])

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names, in score order. Unnamed classes use their indices."""
        about = self.about
        return tuple(about["class_names"]) or tuple(map(str, range(about["classes"])))

    def _in_use(self) -> _Loaded:
        loaded = self._loaded
        if loaded is None:
            with self._guard:
                loaded = self._refresh()
        return loaded

    def _stamp(self) -> Stamp | None:
        """Return a value that changes with every release; None before the first one."""
        try:
            status = (self._directory / "model.json").stat()
        except FileNotFoundError:
            return None
        except NotADirectoryError:
            raise ConfigError(f"{self._directory} is a file. Pass the device's release directory instead") from None
        except OSError as error:
            raise ConfigError(
                f"{self._directory}: {error.strerror}. Set release.group in device.toml to this application's group"
            ) from error
        return status.st_ino, status.st_mtime_ns

    def _refresh(self) -> _Loaded:
        """Load the released version if it is new; return the version in use."""
        stamp = self._stamp()
        if stamp is not None and stamp != self._seen:
            try:
                self._loaded = self._load()
            except ConfigError as error:
                if self._loaded is None:
                    raise
                _log.warning("the new model cannot be used: %s. Version %d stays in use", error, self.version)
            self._seen = stamp
        if self._loaded is None:
            raise ConfigError(
                f"{self._directory} has no model yet. The device saves each release in the `release` subdirectory of "
                "its state directory. An untrained model is not released: see `fleetfed release list`"
            )
        return self._loaded

    def _load(self) -> _Loaded:
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                # The link is resolved once, so that both files belong to one version.
                directory = (self._directory / "model.json").resolve(strict=True).parent
                about = json.loads((directory / "model.json").read_bytes())
                path = directory / f"model{about['suffix']}"
                run = self._open(path, about["inputs"]) if path.suffix == ".tflite" else self._open_module(path)
                return _Loaded(path, about, run)
            except FileNotFoundError as error:
                if attempt == _ATTEMPTS:
                    raise ConfigError(f"{error.filename} is missing. Restart fleetfed-device") from error
            except (OSError, ValueError, KeyError, TypeError, RuntimeError) as error:
                raise ConfigError(f"{self._directory}: the model cannot be read: {error}") from error
        raise AssertionError

    def _open(self, path: Path, inputs: list[dict[str, Any]]) -> Any:
        """Return the function for inference after a first run, which allocates its memory and verifies it."""
        with path.open("rb"), silent_stderr():
            runtime = make_interpreter(num_threads=self._threads, model_path=str(path))
            run = runtime.get_signature_runner("infer")
            run(**{each["name"]: np.zeros((1, *each["shape"]), each["dtype"]) for each in inputs})
            return run

    def _open_module(self, path: Path) -> Any:
        """Return the PyTorch module's function for inference; None without a module."""
        if self._module is None:
            return None
        from fleetfed.shared.model.card import ModelCard
        from fleetfed.shared.model.torch_graph import TorchGraph

        card = ModelCard.decode(path.with_suffix(".card").read_bytes())
        return TorchGraph(self._module, path.read_bytes(), card).get_signature_runner("infer")


def _batch(x: Any, inputs: list[dict[str, Any]]) -> tuple[dict[str, NDArray[Any]], bool]:
    """Return the model's inputs by name, and whether they are a single example without a batch axis."""
    names = [each["name"] for each in inputs]
    if len(inputs) == 1 and not isinstance(x, Mapping):
        x = {names[0]: x}
    if not isinstance(x, Mapping) or set(x) != set(names):
        found = f"the keys {list(x)}" if isinstance(x, Mapping) else f"type {type(x).__name__}"
        raise ConfigError(f"`x` has {found}, but this model takes a dict of arrays with these keys: {', '.join(names)}")
    arrays = {each["name"]: _array(x[each["name"]], each) for each in inputs}
    without = [array.ndim == len(each["shape"]) for array, each in zip(arrays.values(), inputs, strict=True)]
    if all(without):
        return {name: array[np.newaxis] for name, array in arrays.items()}, True
    if any(without) or len({len(array) for array in arrays.values()}) > 1:
        raise ConfigError("all inputs in `x` must have the same number of examples")
    return arrays, False


def _array(value: Any, wanted: Mapping[str, Any]) -> NDArray[Any]:
    """Return one input as an array of the model's dtype.

    Raises:
        ConfigError: shape or values do not fit.
    """
    array, shape, dtype = np.asarray(value), tuple(wanted["shape"]), np.dtype(wanted["dtype"])
    if array.shape[-len(shape) :] != shape or array.ndim > len(shape) + 1 or not array.size:
        raise ConfigError(
            f"{wanted['name']} has shape {array.shape}, but this model takes {shape}, or a batch of shape "
            f"(n, {', '.join(map(str, shape))})"
        )
    if array.dtype.kind not in "biuf" or (dtype.kind == "i" and array.dtype.kind == "f"):
        raise ConfigError(f"{wanted['name']} has dtype {array.dtype}, but this model takes {dtype}")
    takes_raw = wanted["range"][1] > 1 if wanted["range"] else wanted.get("scaling") == "raw"
    if array.dtype == np.uint8 and dtype.kind == "f" and not takes_raw:
        raise ConfigError(
            f"{wanted['name']} has dtype uint8, but this model takes {dtype} scaled like its training data. "
            "To scale to [0, 1], pass x.astype('float32') / 255"
        )
    return np.ascontiguousarray(array, dtype=dtype)
