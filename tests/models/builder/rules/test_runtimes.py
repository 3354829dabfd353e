"""Covers every case of the rules as a converted file on the installed runtime, which TensorFlow cannot show.

With TensorFlow the file is made and checked on LiteRT. Where FLEETFED_MODEL_CASES names a directory it is left there,
and `make test-models` checks it again under tflite-runtime, which has faults of its own.
"""

from __future__ import annotations

import importlib.util
import os
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.model.runtime.installed import make_interpreter

DIRECTORY = Path(os.environ.get("FLEETFED_MODEL_CASES", "/nonexistent")) / "rules"
TOLERANCE = 3e-6


def cases() -> list[Any]:
    """Collect `CASES` from every other test file in this directory that defines it."""
    found: list[Any] = []
    for path in sorted(Path(__file__).parent.glob("test_*.py")):
        if path != Path(__file__):
            spec = importlib.util.spec_from_file_location(f"{path.stem}_cases", path)
            assert spec is not None
            assert spec.loader is not None
            module = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
            found += getattr(module, "CASES", [])
    return found


def wrong(directory: Path) -> dict[str, float]:
    """Signatures that do not give TensorFlow's values and gradients, with their errors."""
    interpreter = make_interpreter(model_path=str(directory / "rules.tflite"))
    found = {}
    with np.load(directory / "rules.npz") as arrays:
        by_signature: dict[str, dict[str, Any]] = {}
        for name in arrays.files:
            signature, tensor = name.split("/")
            by_signature.setdefault(signature, {})[tensor] = arrays[name]
    for signature, tensors in by_signature.items():
        run = interpreter.get_signature_runner(signature)
        outputs = run(**{name: value for name, value in tensors.items() if name.startswith("x")})
        errors = [
            float(np.linalg.norm(outputs[name] - value) / max(float(np.linalg.norm(value)), 1e-30))
            for name, value in tensors.items()
            if not name.startswith("x")
        ]
        if not max(errors) < TOLERANCE:  # Also where it is no number.
            found[signature] = max(errors)
    return found


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")  # TensorFlow's own.
def test_converted_rule_gradients_match_tensorflow(tmp_path: Path) -> None:
    from fleetfed_testing.gradient_cases import replayed, tf

    directory = DIRECTORY if "FLEETFED_MODEL_CASES" in os.environ else tmp_path
    functions: dict[str, Any] = {}
    arrays: dict[str, Any] = {}
    for number, case in enumerate(cases()):
        signature = f"{case.operation}_{number}"
        functions[signature], inputs = replayed(case)
        arrays |= {f"{signature}/{name}": value for name, value in inputs.items()}
        outputs = functions[signature](**{name: tf.constant(value) for name, value in inputs.items()})
        arrays |= {f"{signature}/{name}": value.numpy() for name, value in outputs.items()}
    with tempfile.TemporaryDirectory() as saved:
        options = tf.saved_model.SaveOptions(experimental_custom_gradients=False)
        tf.saved_model.save(tf.Module(), saved, signatures=functions, options=options)
        converter = tf.lite.TFLiteConverter.from_saved_model(saved, signature_keys=sorted(functions))
        data = converter.convert()
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "rules.tflite").write_bytes(data)
    np.savez(directory / "rules.npz", **arrays)
    assert not wrong(directory)


@pytest.mark.skipif(not DIRECTORY.exists(), reason="run `make test-models`, which leaves the converted rules here")
def test_rule_gradients_in_the_installed_runtime_match_tensorflow() -> None:
    assert not wrong(DIRECTORY)
