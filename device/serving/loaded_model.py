"""Run one released version on an application's input."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fleetfed.device.training.anomaly import MIN_THRESHOLD_EXAMPLES, Anomaly, detect, statistics_in
from fleetfed.shared.data.fitting.frames import Frame, fit_array
from fleetfed.shared.data.fitting.inputs import takes_raw_bytes
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.pixels import BYTE_PIXEL_RANGE, Fit, Pixels, ask_for_range, picture_shape
from fleetfed.shared.model.scoring import detections


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """One version in memory. `CurrentModel` documents the methods.

    Attributes:
        path: the model file.
        about: the content of ``model.json``.
        run: the inference function; None if the file is not a TFLite model and no PyTorch module was given.

    Examples:
        >>> import numpy as np
        >>> from fleetfed.device import CurrentModel
        >>> loaded = CurrentModel("state/release").latest()
        >>> scores = loaded.predict(np.zeros((5, 8, 8, 1), np.float32))
        >>> scores.shape, loaded.about["name"]
        ((5, 10), 'digits')
    """

    path: Path
    about: Mapping[str, Any]
    run: Any

    def predict(self, x: ArrayLike | Mapping[str, ArrayLike], machine: str = "") -> Any:
        """Return the outputs, in the data's units. Shapes and dtypes are as in `CurrentModel.predict`."""
        arrays, is_single = self._inputs(x)
        self._check_values(arrays)
        if self._scales_on_device:
            statistics = statistics_in(self.calibration(machine))
            ((name, values),) = arrays.items()
            scores = self.run(**{name: statistics.standardize(values)})["scores"]
            if not self.names_faults:
                scores = (scores.reshape(values.shape) * statistics.std + statistics.mean).reshape(scores.shape)
            outputs = {"scores": scores}
        else:
            outputs = self.run(**arrays)
        if is_single:
            outputs = {name: batch[0] for name, batch in outputs.items()}
        return outputs if len(outputs) > 1 else outputs["scores"]

    def anomaly(self, x: ArrayLike, threshold: float | None = None, machine: str = "") -> Anomaly:
        """Return the reconstruction error and the threshold. ``x`` is as in `CurrentModel.predict`."""
        arrays, is_single = self._inputs(x)
        if "anomaly" not in self.about:
            raise ConfigError(f"anomaly() needs an autoencoder, but {self.about['name']} is not one. Use predict()")
        ((name, values),) = arrays.items()
        entry = self.calibration(machine) if self._scales_on_device or threshold is None else {}
        if self._scales_on_device:
            values = statistics_in(entry).standardize(values)
        if threshold is None:
            threshold = entry["threshold"]
        anomaly = detect(values, self.run(**{name: values})["scores"], self.about["inputs"][0]["std"], entry, threshold)
        return Anomaly(float(anomaly.error[0]), threshold, int(anomaly.channel[0])) if is_single else anomaly

    def detect(self, picture: ArrayLike, min_score: float | None) -> Any:
        """Return the detections in one picture, or a list of them for a batch.

        Shapes and dtypes are as in `CurrentModel.detect`.
        """
        if "objects" not in self.about:
            raise ConfigError(f"detect() needs an object detector, but {self.about['name']} is not one. Use predict()")
        objects = Objects(**self.about["objects"])
        if min_score is None:
            min_score = objects.threshold
        fitted, frame = self._fit_picture(picture)
        outputs = self.predict(fitted)
        found = [detections.detect(output, objects, min_score) for output in outputs.reshape(-1, *outputs.shape[-2:])]
        for each in found:
            each["box"] = frame.to_picture(each["box"])
        return found[0] if outputs.ndim == 2 else found

    def name_classes(self, outputs: Any) -> Any:
        """Return the name of the class for the outputs of one example, or a list of names for a batch.

        Args:
            outputs: The result of `predict`: float32 of shape (classes,) or (n, classes), or a dict of such arrays.
        """
        about = self.about
        if "objects" in about:
            raise ConfigError(f"classify() needs a classifier, but {about['name']} is an object detector. Use detect()")
        if about["task"] != "classification":
            raise ConfigError(f"{about['name']} is a {about['task']} model and has no classes. Use predict()")
        scores = outputs[about["output"]] if isinstance(outputs, dict) else outputs
        if np.isnan(scores).any():
            raise ConfigError("the model's scores are NaN for this input. Check that its values are in range")
        if scores.shape[-1] > 1:
            class_indices = scores.argmax(axis=-1)
        else:
            # A single score belongs to the second of two classes.
            class_indices = (scores[..., 0] > (0.5 if about["probabilities"] else 0.0)).astype(np.intp)
        return np.array(self.classes)[class_indices].tolist()

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names, in score order."""
        return tuple(self.about["class_names"]) or tuple(map(str, range(self.about["classes"])))

    @property
    def names_faults(self) -> bool:
        """Whether this is a fault classifier, whose input is standardized by each machine's normal readings."""
        return "anomaly" not in self.about and self._scales_on_device

    @property
    def _scales_on_device(self) -> bool:
        return bool(self.about["inputs"][0].get("scaling") == "device")

    def _inputs(self, x: Any) -> tuple[dict[str, NDArray[Any]], bool]:
        if self.run is None:
            raise ConfigError(f"{self.path} is not a TFLite model. Pass `module` for PyTorch, or load it yourself")
        return _to_batch(self._fit_picture(x)[0], self.about["inputs"])

    def _fit_picture(self, x: Any) -> tuple[Any, Frame]:
        """Give uint8 pictures of another size that of the only input, as in training. Return anything else as it is."""
        spec, *others = self.about["inputs"]
        shape = tuple(spec["shape"])
        is_bytes = isinstance(x, np.ndarray) and x.dtype == np.uint8 and x.ndim in (3, 4) and x.size
        if others or not (is_bytes and "fit" in self.about and len(shape) == 3) or x.shape[-3:] == shape:
            return x, Frame()
        picture = picture_shape(shape)
        if picture is None or x.shape[-3 if picture.channels_first else -1] != picture.channels:
            return x, Frame()
        fitted, frame = fit_array(x.reshape(-1, *x.shape[-3:]), picture, Fit(self.about["fit"]))
        return fitted.reshape(*x.shape[:-3], *shape), frame

    def _check_values(self, arrays: dict[str, NDArray[Any]]) -> None:
        channels = self.about["series"]["channels"] if "series" in self.about else ()
        for name, values in arrays.items():
            if not np.isfinite(values).all():
                raise ConfigError(f"{name} contains NaN or infinity. Skip this input, and check the sensor")
            for index, channel in enumerate(channels):
                low, high = np.array(channel["range"], np.float32)
                if values[..., index].min() < low or values[..., index].max() > high:
                    problem = f"{channel['name']} has a value outside its valid range of {low:g} to {high:g}"
                    raise ConfigError(f"{problem}. Skip this input, and check the sensor and its unit")

    def calibration(self, machine: str) -> Mapping[str, Any]:
        """Return a machine's entry ``anomaly`` or ``statistics``. Raise `ConfigError` if it has none."""
        machines = self.about.get("machines", {})
        if (machines or machine) and machine not in machines:
            known_names = ", ".join(map(repr, machines)) or "none"
            raise ConfigError(
                f"the device has not calibrated a machine {machine!r}. Set `machine` to one of: {known_names}"
            )
        key = "statistics" if self.names_faults else "anomaly"
        entry: Mapping[str, Any] | None = machines.get(machine, self.about).get(key)
        if entry is None and self.names_faults:
            raise ConfigError(f"version {self.about['version']} has no statistics of this machine yet. Add normal data")
        if entry is None:
            alternative = "" if self._scales_on_device else ", or pass `threshold`"
            raise ConfigError(
                f"version {self.about['version']} has no anomaly threshold yet, because the device has fewer than "
                f"{MIN_THRESHOLD_EXAMPLES} held-out examples. Add normal examples{alternative}"
            )
        return entry


def _to_batch(x: Any, inputs: list[dict[str, Any]]) -> tuple[dict[str, NDArray[Any]], bool]:
    """Return the model's inputs by name, and whether they are a single example without a batch axis."""
    names = [spec["name"] for spec in inputs]
    if len(inputs) == 1 and not isinstance(x, Mapping):
        x = {names[0]: x}
    if not isinstance(x, Mapping) or set(x) != set(names):
        actual = f"the keys {list(x)}" if isinstance(x, Mapping) else f"type {type(x).__name__}"
        raise ConfigError(
            f"`x` has {actual}, but this model takes a dict of arrays with these keys: {', '.join(names)}"
        )
    arrays = {spec["name"]: _to_input_array(x[spec["name"]], spec) for spec in inputs}
    is_unbatched = [array.ndim == len(spec["shape"]) for array, spec in zip(arrays.values(), inputs, strict=True)]
    if all(is_unbatched):
        return {name: array[np.newaxis] for name, array in arrays.items()}, True
    if any(is_unbatched) or len({len(array) for array in arrays.values()}) > 1:
        raise ConfigError("all inputs in `x` must have the same number of examples")
    return arrays, False


def _to_input_array(value: Any, spec: Mapping[str, Any]) -> NDArray[Any]:
    """Return one input as an array of the model's dtype.

    Raises:
        ConfigError: shape or values do not fit.
    """
    array = np.asarray(value)
    shape = tuple(spec["shape"])
    dtype = np.dtype(spec["dtype"])
    if array.shape[-len(shape) :] != shape or array.ndim > len(shape) + 1 or not array.size:
        raise ConfigError(
            f"{spec['name']} has shape {array.shape}, but this model takes {shape}, or a batch of shape "
            f"(n, {', '.join(map(str, shape))})"
        )
    if array.dtype.kind not in "biuf" or (dtype.kind == "i" and array.dtype.kind == "f"):
        raise ConfigError(f"{spec['name']} has dtype {array.dtype}, but this model takes {dtype}")
    if array.dtype == np.uint8 and spec.get("pixels"):
        pixels = Pixels(black=tuple(spec["pixels"]["black"]), white=tuple(spec["pixels"]["white"]))
        if not pixels.is_known:
            raise ConfigError(f"the model does not specify the range of its pixels. {ask_for_range(shape)}")
        array = pixels.apply(array, shape)
    takes_raw = takes_raw_bytes(spec["range"], spec["scaling"])
    if picture_shape(shape) and spec["range"]:
        takes_raw = tuple(spec["range"]) == BYTE_PIXEL_RANGE.range
    if array.dtype == np.uint8 and dtype.kind == "f" and not takes_raw:
        raise ConfigError(
            f"{spec['name']} has dtype uint8, but this model takes {dtype} scaled like its training data. "
            "To scale to [0, 1], pass x.astype('float32') / 255"
        )
    return np.ascontiguousarray(array, dtype=dtype)
