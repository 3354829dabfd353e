"""Choose the outputs to train, and report everything before them that cannot be trained."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from fleetfed.models.assembly.problems import Problem
from fleetfed.models.importer.network import ABSENT, LSTM, Network, Node
from fleetfed.models.importer.objects.others import name_object_detector
from fleetfed.models.importer.rules import RULES
from fleetfed.models.importer.rules.spectra import COMPLEX
from fleetfed.shared.errors import ConfigError

_STATEFUL: Final = frozenset({"READ_VARIABLE", "SVDF", "RNN", "LSTM", "CIRCULAR_BUFFER"})
_CONTROL_FLOW: Final = frozenset({"WHILE", "IF"})
_RANDOM: Final = frozenset({"RANDOM_UNIFORM", "RANDOM_STANDARD_NORMAL", "MULTINOMIAL"})
_EDGE_TPU: Final = "edgetpu-custom-op"
_MAX_LISTED: Final = 8


def choose_outputs(network: Network, wanted: Sequence[str]) -> Network:
    """Return the part of a network that leads to the wanted outputs, or to all of its own if none is wanted.

    Args:
        network: the whole network.
        wanted: for each output, its name in the signature, or any tensor's name or number.

    Raises:
        ConfigError: no tensor has such a name or number.
    """
    names = {tensor.name: number for number, tensor in enumerate(network.tensors)}
    chosen = {}
    for each in wanted:
        if each in network.outputs:
            chosen[each] = network.outputs[each]
        elif each.isdecimal() and int(each) < len(network.tensors):
            chosen[f"output_{each}"] = int(each)
        elif each in names:
            chosen[f"output_{names[each]}"] = names[each]
        else:
            raise ConfigError(f"it has no tensor {each!r}. Choose among {_list_candidates(network)}")
    return network.ending_at(chosen or network.outputs)


def find_problems(network: Network, *, has_decoder: bool = False) -> list[Problem]:
    """Return what prevents training a network, with one problem for each kind of operator.

    ``has_decoder`` is true for an object detector of a known family.
    """
    if any(node.kind == _EDGE_TPU for node in network.nodes):
        instead = "import the file from before edgetpu_compiler, and compile each release again"
        return [Problem("it is compiled for the Edge TPU, which hides its weights", instead)]
    if not has_decoder and (kind := name_object_detector(network)):
        instead = (
            "use an SSD that ends in TFLite_Detection_PostProcess, or a YOLOv8. To reuse this file's "
            "backbone for a classifier, pass --output-tensor and --classes"
        )
        return [Problem(f"it is an object detector ({kind}) whose boxes FleetFed cannot decode", instead)]
    problems = list(_interface_problems(network))
    first_of_kind: dict[str, Node] = {}
    for node in _unsupported(network):
        first_of_kind.setdefault(node.kind, node)
    for node in list(first_of_kind.values())[:_MAX_LISTED]:
        problems.append(_operator_problem(network, node))
    return problems


def _unsupported(network: Network) -> Iterator[Node]:
    varying = network.following(network.inputs.values())
    for node in network.nodes:
        if node.is_custom or node.kind in _CONTROL_FLOW | _RANDOM or _streams(network, node):
            yield node
            continue
        # The runtime computes all other operators once if they do not depend on the input.
        if node.outputs[0] in varying and (node.kind not in RULES or _unreadable(network, node)):
            yield node


def _streams(network: Network, node: Node) -> bool:
    if node.kind != LSTM:
        return node.kind in _STATEFUL
    time_axis = 0 if node.options.get("timeMajor") else 1
    return network.tensors[node.inputs[0]].shape[time_axis] == 1


def _unreadable(network: Network, node: Node) -> list[str]:
    tensors = [network.tensors[each] for each in node.inputs + node.outputs if each != ABSENT]
    unknown = "O" if node.kind in COMPLEX else "Oc"
    return [each.name for each in tensors if each.dtype.kind in unknown]


def _operator_problem(network: Network, node: Node) -> Problem:
    place = network.describe(node)
    if _streams(network, node):
        instead = "convert the non-streaming form of the model, which takes a whole window in one call"
        return Problem(f"{place} keeps a streaming state between calls", instead)
    if node.kind in _CONTROL_FLOW:
        instead = "convert recurrent layers with unroll=True, or build from the Keras model"
        return Problem(f"{place} is a loop or a branch", instead)
    if node.kind in RULES and not node.is_custom:
        what = f"{place} has the tensor {_unreadable(network, node)[0]!r}, whose type is not supported"
        return Problem(what, "convert the model with float32, float16, int8 or uint8 weights")
    what = f"{place} is a custom operator" if node.is_custom else f"{place} is not supported"
    candidates = _list_candidates(network)
    if candidates:
        return Problem(what, f"train the model up to an earlier tensor with --output-tensor, such as {candidates}")
    return Problem(what, "convert the model without it, and do this step in the devices' data.processing")


def _interface_problems(network: Network) -> Iterator[Problem]:
    if not network.inputs:
        yield Problem("its output does not depend on an input", "choose another tensor with --output-tensor")
    for name, number in network.inputs.items():
        tensor = network.tensors[number]
        if tensor.is_resizable:
            yield Problem(f"input {name!r} has an axis of variable length", "convert the model with a fixed shape")
        elif len(tensor.shape) > 1 and tensor.shape[0] != 1:
            what = f"input {name!r} has the shape {tensor.shape}, which does not begin with a batch axis of length 1"
            yield Problem(what, "convert the model for a batch of one example")


def _list_candidates(network: Network) -> str:
    """List the last real-valued tensors that depend on weights, and on nothing that is unsupported."""
    blocked = network.following(each for node in _unsupported(network) for each in node.outputs)
    weights = (number for number, each in enumerate(network.tensors) if each.is_own and len(each.shape) > 1)
    usable = network.following(weights) & network.following(network.inputs.values()) - blocked
    found = []
    for node in reversed(network.nodes):
        number = node.outputs[0]
        tensor = network.tensors[number]
        if number in usable and tensor.is_real:
            found.append(f"{number} ({tensor.name!r}, shape {tensor.shape})")
    return ", ".join(found[:_MAX_LISTED])
