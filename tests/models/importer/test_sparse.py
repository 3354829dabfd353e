"""Covers the import of pruned files, whose kernels are sparse."""

import numpy as np
import pytest
from fleetfed_testing.deployed import changed, imported, pruned_model

from fleetfed.models.export.graph import encode_aligned
from fleetfed.models.importer.network import parse_original
from fleetfed.models.importer.original import predict
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.probe import random_examples
from fleetfed.shared.model.runtime.interpreter import Model


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "name", ["random_int8", "random_dynamic", "random_float16", "blocks_int8", "blocks_dynamic", "lstm_dynamic"]
)
def test_pruned_file_imports_with_frozen_kernels_and_takes_its_trained_biases_back(name: str) -> None:
    original = pruned_model(name)
    built = imported(original)
    assert built.card.runs_written_back
    assert all(len(slot.shape) == 1 for slot in built.card.tensors)
    assert any("sparse kernels stay frozen" in note for note in built.notes)
    trained = changed(built, lambda weights: weights / 4)
    written = write_back(trained, built.card).data
    assert len(written) == len(original)
    x = random_examples(built.card, 4)
    before, after = (Model(file, built.card).infer(x) for file in (built.data, trained))
    assert np.abs(after - before).max() > 0.03
    assert predict(original, built.card, x) == pytest.approx(before, abs=0.015)
    assert predict(written, built.card, x) == pytest.approx(after, abs=0.015)


def test_float16_kernels_pruned_in_blocks_are_refused_by_name() -> None:
    with pytest.raises(ConfigError, match=r"(?s)pruned in blocks.*without EXPERIMENTAL_SPARSITY"):
        imported(pruned_model("blocks_float16"))


def test_sparse_last_layer_can_be_replaced_but_cannot_grow() -> None:
    assert imported(pruned_model("blocks_int8"), classes=3).card.classes == 3
    with pytest.raises(ConfigError, match="sparse kernel, which cannot grow"):
        imported(pruned_model("blocks_int8"), add_classes=1)


@pytest.mark.parametrize("fault", ["values", "indices", "size"])
def test_corrupt_sparse_kernel_is_rejected(fault: str) -> None:
    model = parse_original(pruned_model("blocks_int8"))
    tensor = next(tensor for tensor in model.subgraphs[0].tensors if tensor.sparsity)
    first, *levels = tensor.sparsity.dimMetadata
    indices = next(level.arrayIndices for level in levels if level.arrayIndices)
    if fault == "values":
        model.buffers[tensor.buffer].data = model.buffers[tensor.buffer].data[1:]
    elif fault == "indices":
        indices.values = indices.values[1:]
    else:
        first.denseSize = 1 << 30
    with pytest.raises(ConfigError, match=r"not a valid \.tflite file \(tensor .* sparse "):
        imported(encode_aligned(model))
