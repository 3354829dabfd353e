"""Create an inference-only file, with constant weights and no training functions.

It is small and fast, and works wherever ordinary .tflite files do: XNNPACK and other delegates, the Edge TPU's
compiler, TFLite Micro. The file is rewritten from the trained one, so neither TensorFlow nor the Keras model is needed.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from typing import Any, Final

from fleetfed.models.assembly.flatfile import protect_views
from fleetfed.models.export import folding, fusing, lowering
from fleetfed.models.export.graph import Graph, constants, parse, write
from fleetfed.models.export.standardization import remove_standardization
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard, file_fields

_INFER_SIGNATURE_KEY: Final = b"infer"
_SUBGRAPH_INDEX_FIELDS: Final = ("condSubgraphIndex", "bodySubgraphIndex", "thenSubgraphIndex", "elseSubgraphIndex")


def make_inference_file(data: bytes, *, unpack: bool = False, standardized: ModelCard | None = None) -> bytes:
    """Reduce a model file to what inference needs.

    Args:
        data: a .tflite that infers and trains.
        unpack: whether to convert compressed constants, such as the weights of a frozen base, to float32.
        standardized: the model's card, if the new file should omit the model's standardization and take standardized
            values.

    Returns:
        A .tflite with one signature, ``infer``. It takes any batch size, or only one example at a time if the model has
        recurrent layers.

    Raises:
        ConfigError: the file has no signature ``infer``.
    """
    model = parse(data)
    signatures = [
        signature for signature in model.signatureDefs or [] if signature.signatureKey == _INFER_SIGNATURE_KEY
    ]
    if not signatures:
        raise ConfigError("the file has no `infer` signature; use a file created by `fleetfed model build`")
    variables = folding.variables_of(model)
    _keep_only_signature(model, signatures[0])
    graphs = [Graph(model, index) for index in range(len(model.subgraphs))]
    for graph in graphs:
        folding.read_variables(graph, variables)
    folding.resolve_shapes(model)
    has_dynamic_batch = True
    # Process outer graphs first, because a loop's constants are passed down to its body.
    for graph in graphs:
        has_dynamic_batch &= folding.fold(graph, unpack=unpack)
        folding.hoist_loop_constants(graph)
        if standardized is not None and graph is graphs[0]:
            remove_standardization(graph, standardized)
        fusing.fuse(graph)
        lowering.lower(graph)
    protect_views(model, model.subgraphs[0])
    if not has_dynamic_batch:
        for body in model.subgraphs:
            for tensor in body.tensors:
                tensor.shapeSignature = None
    return write(model)


def inference_card(data: bytes, card: ModelCard) -> ModelCard:
    """Return the card of an inference-only file, so that the file can be published and patched like any model.

    Args:
        data: the file from `make_inference_file`.
        card: the card of the trainable file that ``data`` was made from.
    """
    without_training = replace(card, kinds=(), clips=False, features=None, origin=None, rehearsal=None, blends=None)
    return replace(without_training, signatures=INFERENCE_SIGNATURES, **file_fields(data, constants(data)))


def _keep_only_signature(model: Any, signature: Any) -> None:
    """Keep only one signature and the subgraphs that it runs. Its main subgraph moves to index 0.

    Each loop and branch gets its own subgraphs: loops with different weights may share one in the trained file.
    """
    subgraphs = [copy.deepcopy(model.subgraphs[signature.subgraphIndex])]
    # Drop the extra outputs from `protect_views`: most of the tensors that they protect become constants.
    returned = {end.tensorIndex for end in signature.outputs}
    subgraphs[0].outputs = [int(tensor) for tensor in subgraphs[0].outputs if tensor in returned]
    for graph in subgraphs:
        for operator in graph.operators:
            for name in _SUBGRAPH_INDEX_FIELDS:
                if hasattr(operator.builtinOptions, name):
                    subgraphs.append(copy.deepcopy(model.subgraphs[getattr(operator.builtinOptions, name)]))
                    setattr(operator.builtinOptions, name, len(subgraphs) - 1)
    model.subgraphs = subgraphs
    signature.subgraphIndex = 0
    model.signatureDefs = [signature]
