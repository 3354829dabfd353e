"""The Keras code of each built-in model matches its shipped card."""

from __future__ import annotations

import pytest

from fleetfed.models import zoo

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_shapes_and_weight_names_match_the_card(name):
    from fleetfed.models.zoo import models

    model, card = getattr(models, name)(), zoo.load_card(name)
    assert (model.name, model.count_params()) == (card.name, card.parameters)
    assert (model.input_shape[1:], model.output_shape[1:]) == (card.input_shape, card.output.shape)
    unsplit = dict.fromkeys(slot.name.partition("[")[0] for slot in card.tensors)
    assert [weight.path for weight in model.weights] == [f"{name}/{each}" for each in unsplit]
