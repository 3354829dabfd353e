import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.models.export.compare import predict
from fleetfed.models.export.graph import interpreter_of
from fleetfed.models.export.integer import make_integer_file

pytestmark = pytest.mark.tensorflow


@pytest.mark.parametrize("name", ["digits", "wrist"])
def test_int8_export_is_small_and_close_to_the_float_model(name):
    ready = zoo.load(name)
    x = np.random.default_rng(3).uniform(-1, 1, size=(50, *ready.card.input_shape)).astype(np.float32)
    made = make_integer_file(ready.data, ready.card, x)
    assert len(made) < 2 * ready.card.parameters
    assert {str(each["dtype"]) for each in interpreter_of(made).get_tensor_details()} <= {
        "<class 'numpy.int8'>",
        "<class 'numpy.int32'>",
    }
    exact = predict(ready.data, x)
    assert np.abs(predict(made, x) - exact).max() < 0.01
    assert exact.std() > 0.005
