from __future__ import annotations

import numpy as np
from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import composed

pytestmark = MARKS
EQUATIONS = [
    ("abc,cde->abde", (2, 3, 4), (4, 2, 5)),
    ("aecd,abcd->acbe", (2, 3, 4, 5), (2, 6, 4, 5)),
    ("acbe,aecd->abcd", (2, 3, 4, 5), (2, 5, 3, 6)),
    ("ab,cb->ac", (2, 3), (4, 3)),
    ("abc,bde->ade", (2, 3, 4), (3, 2, 5)),
    ("abc,d->abd", (2, 3, 4), (5,)),
    ("abc,c->abc", (2, 3, 4), (4,)),
    ("...a,ab->...b", (2, 3, 4), (4, 5)),
    ("...ab,...bc->...ac", (2, 3, 4), (1, 4, 5)),
]
CASES = [
    Case("FakeQuantWithMinMaxArgs", lambda x: tf.quantization.fake_quant_with_min_max_args(x, -0.7, 1.1, 4), (3, 4)),
    Case("FakeQuantWithMinMaxVars", lambda x: tf.quantization.fake_quant_with_min_max_vars(x, -0.7, 1.1, 4), (3, 4)),
    Case("Sinh", tf.sinh, (3, 4)),
    Case("Cosh", tf.cosh, (3, 4)),
    Case("Tan", lambda x: tf.tan(x * 0.4), (3, 4)),
    Case("Atan", tf.atan, (3, 4)),
    Case("Asin", lambda x: tf.asin(x * 0.3), (3, 4)),
    Case("Acos", lambda x: tf.acos(x * 0.3), (3, 4)),
    Case("Asinh", lambda x: tf.asinh(x * 9.0), (3, 4)),
    Case("Acosh", tf.acosh, (3, 4), above=1.2),
    Case("Atanh", lambda x: tf.atanh(x * 0.3), (3, 4)),
    Case("DivNoNan", lambda x, y: tf.math.divide_no_nan(x, tf.nn.relu(y)), (3, 4), (3, 4)),
    Case("FloorMod", lambda x, y: x % y, (3, 4), np.full(4, 0.3)),
    Case("L2Loss", tf.nn.l2_loss, (3, 4)),
    Case("ClipByValue", lambda x: tf.raw_ops.ClipByValue(t=x, clip_value_min=-0.5, clip_value_max=0.7), (3, 4)),
    Case("Prod", lambda x: tf.reduce_prod(x, (0, 2), keepdims=True), (3, 4, 2)),
    Case("Cumprod", lambda x: tf.math.cumprod(x, 1), (3, 4, 2)),
    Case("Roll", lambda x: tf.roll(x, (2, -1), (0, 1)), (3, 4, 2)),
    Case("MirrorPad", lambda x: tf.pad(x, ((0, 0), (1, 2), (3, 0)), "REFLECT"), (2, 4, 5)),
    Case("MirrorPad", lambda x: tf.pad(x, ((0, 0), (1, 2), (3, 0)), "SYMMETRIC"), (2, 4, 5)),
    Case("TensorScatterUpdate", lambda x, y: tf.tensor_scatter_nd_update(x, [[2], [0]], y), (3, 4), (2, 4)),
    Case("TensorScatterAdd", lambda x, y: tf.tensor_scatter_nd_add(x, [[2], [2]], y), (3, 4), (2, 4)),
    *(Case("Einsum", lambda *x, e=equation: tf.einsum(e, *x), *shapes) for equation, *shapes in EQUATIONS),
    Case("Einsum", lambda x: tf.einsum("abc->ca", x), (2, 3, 4)),
    Case("Conv3D", lambda x, k: tf.nn.conv3d(x, k, (1, 2, 1, 2, 1), "SAME"), (2, 5, 6, 4, 2), (3, 2, 3, 2, 4)),
    Case("Conv3D", lambda x, k: tf.nn.conv3d(x, k, (1, 1, 1, 1, 1), "VALID"), (2, 5, 6, 4, 2), (3, 2, 3, 2, 4)),
    *(
        Case(
            "Conv3DBackpropInputV2",
            lambda x, k, p=padding, s=shape: tf.nn.conv3d_transpose(x, k, s, 2, p),
            (2, 3, 2, 4, 2),
            (3, 3, 3, 4, 2),
        )
        for padding, shape in (("SAME", (2, 6, 4, 8, 4)), ("SAME", (2, 5, 3, 7, 4)), ("VALID", (2, 7, 5, 9, 4)))
    ),
    *(
        Case(operation, lambda x, k=kind, p=padding: k(x, 3, 2, p), (2, 6, 7, 5, 3))
        for operation, kind in (("MaxPool3D", tf.nn.max_pool3d), ("AvgPool3D", tf.nn.avg_pool3d))
        for padding in ("VALID", "SAME")
    ),
]


@cases(*CASES)
def test_composed_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(composed, CASES)
