import os
import random
import struct

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, perceptron

from fleetfed.models.builder import BuiltModel, CannotBuildError
from fleetfed.models.export.graph import encode, parse
from fleetfed.models.importer import isolation
from fleetfed.models.importer.network import read_network
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.errors import ConfigError

ORIGINAL = DIGITS_INT8.read_bytes()
OPTIONS = ImportOptions(name="model", batch_size=2)
EXTREMES = (0, 1, -1, 2, 3, 127, 255, 1 << 16, 1 << 24, 2**31 - 1, -(2**31))


def with_changed_bytes(seed: int) -> bytes:
    """Truncate the file, or overwrite some words of it. Its structure follows its weights."""
    rng, data = random.Random(seed), bytearray(ORIGINAL)
    if seed % 10 == 0:
        return ORIGINAL[: rng.randrange(len(ORIGINAL))]
    for _ in range(rng.randint(1, 3)):
        offset = rng.choice((rng.randrange(200), len(data) - rng.randrange(4, 4000)))
        struct.pack_into("<i", data, offset // 4 * 4, rng.choice(EXTREMES))
    return bytes(data)


def with_changed_field(seed: int) -> bytes:
    """Return a well-formed file in which one number is far too large."""
    rng, model = random.Random(seed), parse(ORIGINAL)
    body = model.subgraphs[0]
    parts = [each.builtinOptions for each in body.operators] + [each.quantization for each in body.tensors]
    holders = [body, *body.operators, *body.tensors, *model.operatorCodes, *filter(None, parts)]
    fields = [
        (each, name) for each in holders for name, value in vars(each).items() if isinstance(value, int | np.ndarray)
    ]
    while True:
        holder, name = rng.choice(fields)
        old, value = getattr(holder, name), rng.choice(EXTREMES)
        if isinstance(old, np.ndarray):
            place = rng.randrange(len(old) + 1)
            setattr(holder, name, np.array([*old[:place], value, *old[place + 1 :]], old.dtype))
        else:
            setattr(holder, name, value)
        try:
            return encode(model)
        except (TypeError, struct.error):
            setattr(holder, name, old)


@pytest.mark.long
def test_reader_rejects_corrupt_bytes_only_with_its_own_error() -> None:
    rejected = 0
    for seed in range(150):
        try:
            read_network(with_changed_bytes(seed))
        except ConfigError:
            rejected += 1
    assert 30 < rejected < 150


@pytest.mark.slow
@pytest.mark.parametrize("change", [with_changed_bytes, with_changed_field])
def test_fuzzed_file_is_imported_or_rejected_with_a_remedy(change) -> None:
    for seed in range(3000 if os.environ.get("FLEETFED_SOAK") else 30):
        try:
            assert isinstance(isolation.import_model(change(seed), OPTIONS), BuiltModel)
        except CannotBuildError as error:
            assert all(each.what and each.instead for each in error.problems)  # noqa: PT017
            assert "the importer failed" not in str(error)  # noqa: PT017


def test_file_that_lists_millions_of_tensors_is_rejected_before_it_is_parsed() -> None:
    data = bytearray(ORIGINAL)
    tensors = parse(ORIGINAL).subgraphs[0].tensors
    offsets = (at for at in range(0, len(data), 4) if struct.unpack_from("<I", data, at)[0] == len(tensors))
    messages = []
    for offset in offsets:
        try:
            read_network(data[:offset] + struct.pack("<I", 1 << 30) + data[offset + 4 :])
        except ConfigError as error:
            messages.append(str(error))
    assert any("tensors and operators, and the limit is" in each for each in messages)


@pytest.mark.long
def test_file_that_crashes_the_runtime_gives_an_error() -> None:
    model = parse(ORIGINAL)
    # The kernel divides by the stride.
    model.subgraphs[0].operators[0].builtinOptions.strideW = 0
    model.subgraphs[0].tensors[model.subgraphs[0].inputs[0]].quantization.scale = np.array([1e30], np.float32)
    with pytest.raises(CannotBuildError, match="convert the model again"):
        isolation.import_model(encode(model), OPTIONS)


@pytest.mark.slow
def test_import_that_takes_too_long_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(isolation, "_BASE_CPU_LIMIT_SECONDS", 1)
    monkeypatch.setattr(isolation, "_CPU_LIMIT_SECONDS_PER_MODEL_MB", 0)
    with pytest.raises(CannotBuildError, match="took more than 1 s of CPU time"):
        isolation.import_model(encode(perceptron(4, *range(5, 400)).model), OPTIONS)
