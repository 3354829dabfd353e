import pytest
from fleetfed_testing.deployed import DIGITS_INT8, digits, imported, perceptron
from fleetfed_testing.small_graphs import append, numbers

import fleetfed
from fleetfed.models.export.graph import Operator
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError

ORIGINAL = DIGITS_INT8.read_bytes()


@pytest.mark.parametrize("last_layers", [0, 1])
@pytest.mark.long
def test_new_head_learns_other_classes_with_default_settings(last_layers: int) -> None:
    built = imported(ORIGINAL, classes=2, class_names=("even", "odd"), last_layers=last_layers)
    (x, y), (test, labels) = digits(600, 1000), digits(1400, 1700)
    devices = [(x[at::2], y[at::2] % 2) for at in range(2)]
    run = fleetfed.simulate(Run(model=built.data, card=built.card), devices, 4, workers=1, progress=False)
    assert run.evaluate(test, labels % 2)["accuracy"] > 0.85


def test_network_that_ends_in_features_gets_a_dense_layer_after_them() -> None:
    graph = perceptron(6, 9, 4)
    hidden = graph.body.operators[0].outputs[0]
    built = imported(graph, outputs=[str(hidden)], classes=3)
    assert [slot.shape for slot in built.card.tensors] == [(9, 6), (9,), (3, 9), (3,)]


def test_class_cannot_be_added_to_a_single_sigmoid() -> None:
    with pytest.raises(ConfigError, match="Use --classes for a new head"):
        imported(perceptron(6, 1, ending=Operator.LOGISTIC), add_classes=1)


def test_head_that_is_a_product_and_an_addition_is_replaced() -> None:
    graph = perceptron(6, 9, ending=Operator.TANH)
    hidden = graph.body.outputs[0]
    product = append(graph, Operator.BATCH_MATMUL, hidden, numbers(9, 2), shape=(1, 2), options="BatchMatMul")
    append(graph, Operator.ADD, product, numbers(2), shape=(1, 2), options="Add")
    assert [slot.shape for slot in imported(graph, classes=5).card.tensors] == [(9, 6), (9,), (5, 9), (5,)]


@pytest.mark.parametrize("ending", [None, Operator.LOGISTIC])
def test_class_cannot_be_added_to_an_autoencoder(ending: int | None) -> None:
    with pytest.raises(ConfigError, match="looks like an autoencoder"):
        imported(perceptron(6, 3, 6, ending=ending), add_classes=1)


@pytest.mark.long
def test_classifier_with_as_many_classes_as_inputs_gets_another_class() -> None:
    assert imported(perceptron(6, 6, ending=Operator.SOFTMAX), add_classes=1).card.classes == 7
    assert imported(perceptron(6, 6), add_classes=1, objective="classification").card.classes == 7
