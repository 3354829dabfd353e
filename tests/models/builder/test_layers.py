"""Every layer is found once, wherever a model keeps it."""

from __future__ import annotations

from fleetfed_testing.replayed_models import MARKS, L, keras, model_of

from fleetfed.models.builder.layers import layers_of

pytestmark = MARKS


def test_nested_and_shared_layers_are_found_once() -> None:
    shared = L.Dense(2)
    inner = keras.Sequential([shared])
    model = model_of((2,), lambda x: shared(inner(x)))
    found = layers_of(model)
    assert found[0] is model
    assert (found.count(inner), found.count(shared)) == (1, 1)


def test_layers_in_containers_are_found() -> None:
    owner, listed, keyed = L.Layer(), L.Dense(1), L.Dense(1)
    owner.parts = {"list": [(listed,)], "layer": keyed}
    assert set(layers_of(owner)) == {owner, listed, keyed}


def test_layers_of_returns_an_empty_list_for_a_non_layer() -> None:
    assert layers_of("model") == []
