"""Model files that an attacker made."""

from __future__ import annotations

from dataclasses import replace

from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.builder import BuiltModel
from fleetfed.shared.model.card import file_fields


def crashing(model: BuiltModel) -> BuiltModel:
    """The model with one word changed, and a card that fits. It infers and evaluates, and training segfaults."""
    data = bytearray(model.data)
    root = schema.Model.GetRootAs(data, 0)
    signatures = map(root.SignatureDefs, range(root.SignatureDefsLength()))
    graph = root.Subgraphs(next(each for each in signatures if each.SignatureKey() == b"train_adam").SubgraphIndex())
    one_hot = next(
        operator
        for operator in map(graph.Operators, range(graph.OperatorsLength()))
        if root.OperatorCodes(operator.OpcodeIndex()).BuiltinCode() == schema.BuiltinOperator.ONE_HOT
    )
    # This marks an input as absent, and the kernel follows the null pointer. It must be an operator that XNNPACK does
    # not take: that delegate would read `tensors[-1]`, and what happens then depends on the heap.
    one_hot.InputsAsNumpy()[0] = -1
    return BuiltModel(data=bytes(data), card=replace(model.card, **file_fields(data, model.card.tensors)))
