"""Use the fleet's released model in an application; no identity or configuration is needed.

The first `predict` after a release loads the new version.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import ArrayLike

from fleetfed.device.serving.loaded_model import LoadedModel
from fleetfed.device.training.anomaly import Anomaly
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.application import OrdinaryModel, load_error_of_original
from fleetfed.shared.model.runtime.constant_graph import ConstantGraph
from fleetfed.shared.model.runtime.forward import open_runner
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.tensors import map_file

_log = logging.getLogger(__name__)

DEFAULT_RELEASE_DIRECTORY: Final = Path("/var/lib/fleetfed/release")
"""The directory of releases in FleetFed's images and its Ansible role."""
_MAX_LOAD_ATTEMPTS: Final = 5
"""Loading is retried, because a release may replace the files while they are being opened."""

Stamp = tuple[int, int]


class NoReleaseError(ConfigError):
    """The device has not released a model yet."""


class CurrentModel:
    """The released model on this device. It is thread-safe, and runs one call at a time.

    Args:
        directory: The ``release`` directory in the device's state directory.
        threads: The number of TFLite threads.
        module: The ``torch.nn.Module``, if the fleet trains one. Each version is loaded into a copy of it.

    Raises:
        ConfigError: The released model cannot be read.

    Examples:
        The device's state directory is ``state`` here. A packaged device has ``/var/lib/fleetfed``.

        >>> import numpy as np
        >>> from fleetfed.device import CurrentModel
        >>> model = CurrentModel("state/release")
        >>> picture = np.zeros((8, 8, 1), np.float32)
        >>> model.predict(picture).shape
        (10,)
        >>> model.classify(picture) in model.classes
        True
    """

    def __init__(
        self, directory: str | Path = DEFAULT_RELEASE_DIRECTORY, *, threads: int = 1, module: Any = None
    ) -> None:
        self._directory = Path(directory)
        self._threads = threads
        self._module = module
        self._lock = threading.Lock()
        self._loaded: LoadedModel | None = None
        self._seen_stamp: Stamp | None = None
        self._problem = ""
        with self._lock:
            # An application may start before the first release.
            if self._stamp() is not None:
                self._refresh()

    def predict(self, x: ArrayLike | Mapping[str, ArrayLike], *, machine: str = "") -> Any:
        """Run the latest released version.

        Args:
            x: One example in the model's input shape, or a batch of shape (n, ...). Pass a picture as uint8, and
                other values like the device's training data. They are converted to the model's float32 or int32.
                A picture of another size is stretched, cropped or padded as in training, which needs Pillow.
                For a model with several inputs, pass a dict by name.
            machine: The machine's name, if the device serves several and standardizes their readings.

        Returns:
            Class scores or regression outputs, as float32 of shape ``output_shape`` (see `about`). A batch adds a
            leading dimension. A model with several outputs returns a dict of such arrays, keyed by output name.

        Raises:
            ConfigError: There is no model yet, or ``x`` does not fit it, or contains NaN or infinity.
        """
        with self._lock:
            return self._refresh().predict(x, machine)

    def anomaly(self, x: ArrayLike, *, threshold: float | None = None, machine: str = "") -> Anomaly:
        """Compare an autoencoder's reconstruction error with those of this device's held-out examples.

        Args:
            x: One example or a batch, as for `predict`. An example with NaN or infinity is an anomaly.
            threshold: The largest normal error. Defaults to the threshold that the device computed for this version.
            machine: The machine's name, if the device serves several.

        Raises:
            ConfigError: ``x`` does not fit, the model is not an autoencoder, or the device has no threshold yet.
        """
        with self._lock:
            return self._refresh().anomaly(x, threshold, machine)

    def detect(self, picture: ArrayLike, *, min_score: float | None = None) -> Any:
        """Return an object detector's detections, the best first, or a list of them for a batch.

        Args:
            picture: One picture as uint8 of shape (height, width, channels), or a batch, as for `predict`.
            min_score: The minimum score of a detection. Defaults to the model's threshold.

        Returns:
            A structured array of shape (detections,) with the fields ``label`` (an int32 index into `classes`),
            ``score`` (float32) and ``box`` (float32 of shape (4,)). A box is its center x, center y, width and height,
            as fractions of the picture that you passed.

        Raises:
            ConfigError: `predict` failed, or the model is not an object detector.
        """
        with self._lock:
            return self._refresh().detect(picture, min_score)

    def latest(self) -> LoadedModel:
        """Return a snapshot of the latest release. Later releases do not change it, and it is not thread-safe.

        Raises:
            ConfigError: There is no model yet.
        """
        with self._lock:
            return self._refresh()

    def classify(self, x: ArrayLike | Mapping[str, ArrayLike], *, machine: str = "") -> Any:
        """Return the name of an example's class (see `classes`), or a list of them for a batch.

        If the model has several outputs, the first with classes is used. The arguments are the same as for `predict`.

        Raises:
            ConfigError: `predict` failed, or the model is not a classifier.
        """
        with self._lock:
            loaded = self._refresh()
            return loaded.name_classes(loaded.predict(x, machine))

    @property
    def about(self) -> Mapping[str, Any]:
        """The content of ``model.json`` for the loaded version, which the last `predict` used.

        Raises:
            ConfigError: There is no model yet.
        """
        return self._loaded_model().about

    @property
    def path(self) -> Path:
        """The path of the loaded model file."""
        return self._loaded_model().path

    @property
    def version(self) -> int:
        """The loaded version, or 0 if there is none."""
        loaded = self._loaded
        return int(loaded.about["version"]) if loaded else 0

    @property
    def problem(self) -> str:
        """Why the latest release did not load; empty if it did, or if there is none yet."""
        return self._problem

    @property
    def name(self) -> str:
        """The model's name."""
        return str(self.about["name"])

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names, in score order. Unnamed classes use their indices."""
        return self._loaded_model().classes

    def _loaded_model(self) -> LoadedModel:
        loaded = self._loaded
        if loaded is None:
            with self._lock:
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

    def _refresh(self) -> LoadedModel:
        """Load the released version if it is new; return the version in use."""
        stamp = self._stamp()
        if stamp is not None and stamp != self._seen_stamp:
            try:
                self._loaded = self._load()
                self._problem = ""
            except ConfigError as error:
                self._problem = str(error)
                if self._loaded is None:
                    raise
                _log.warning("the new model cannot be used: %s. Version %d stays in use", error, self.version)
            self._seen_stamp = stamp
        if self._loaded is None:
            raise NoReleaseError(
                f"{self._directory} has no model yet. The device saves each release in the `release` subdirectory of "
                "its state directory. An untrained model is not released: see `fleetfed release list`"
            )
        return self._loaded

    def _load(self) -> LoadedModel:
        for attempt in range(1, _MAX_LOAD_ATTEMPTS + 1):
            try:
                # The link is resolved once, so that both files belong to one version.
                directory = (self._directory / "model.json").resolve(strict=True).parent
                about = json.loads((directory / "model.json").read_bytes())
                path = directory / f"model{about['suffix']}"
                run = self._open(path, about) if path.suffix == ".tflite" else self._open_module(path)
                return LoadedModel(path, about, run)
            except FileNotFoundError as error:
                if attempt == _MAX_LOAD_ATTEMPTS:
                    raise ConfigError(f"{error.filename} is missing. Restart fleetfed-device") from error
            except (OSError, ValueError, KeyError, TypeError, RuntimeError, RemoteProtocolError) as error:
                raise ConfigError(f"{self._directory}: the model cannot be read: {error}") from error
        raise AssertionError

    def _open(self, path: Path, about: Mapping[str, Any]) -> Any:
        """Return the inference function. Run it once first, to allocate its memory and to verify that it works."""
        run = self._open_written_back(path, about) if "trainable_sha256" in about else self._open_signature(path)
        run(**{spec["name"]: np.zeros((1, *spec["shape"]), spec["dtype"]) for spec in about["inputs"]})
        return run

    def _open_signature(self, path: Path) -> Any:
        with path.open("rb"):
            if graph := ConstantGraph.find(file := map_file(path), "infer"):
                return open_runner(graph, file, threads=self._threads)
            return make_interpreter(num_threads=self._threads, model_path=str(path)).get_signature_runner("infer")

    def _open_written_back(self, path: Path, about: Mapping[str, Any]) -> Any:
        """Open the file that the device has checked, or the trainable one if this runtime cannot load the original."""
        card = ModelCard.decode(path.with_suffix(".card").read_bytes())
        trainable = path.with_stem("model.fleet")
        if card.runs_written_back and "original_error" not in about:
            try:
                return OrdinaryModel(path.read_bytes(), card, num_threads=self._threads).run
            except (ValueError, RuntimeError):
                # The trainable file lacks the personal layers that ``about`` describes.
                if "fleet" in about or not load_error_of_original(map_file(trainable), card):
                    raise
        return self._open_signature(trainable)

    def _open_module(self, path: Path) -> Any:
        """Return the PyTorch module's function for inference; None without a module."""
        if self._module is None:
            return None
        from fleetfed.shared.model.torch.graph import TorchGraph

        card = ModelCard.decode(path.with_suffix(".card").read_bytes())
        return TorchGraph(self._module, path.read_bytes(), card).get_signature_runner("infer")
