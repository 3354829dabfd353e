from __future__ import annotations

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import elementwise

pytestmark = MARKS
CASES = [
    Case("AddV2", lambda a, b: a + b, (3, 4), (4,)),
    Case("Add", lambda a, b: tf.raw_ops.Add(x=a, y=b), (3, 4), (3, 1)),
    Case("AddN", lambda a, b: tf.add_n([a, b]), (3, 4), (3, 4)),
    Case("BiasAdd", tf.nn.bias_add, (2, 5, 4), (4,)),
    Case("Sub", lambda a, b: a - b, (3, 4), (3, 1)),
    Case("Sub", lambda a, b: a - b, (4,), (3, 4)),
    Case("Mul", lambda a, b: a * b, (3, 4), (4,)),
    Case("Mul", lambda a, b: a * b, (2, 3, 4, 2, 5), (2, 1, 1, 2, 5)),
    Case("Mul", lambda a, b: a * b, (2, 3, 4, 2, 5), (4, 1, 1)),
    Case("RealDiv", lambda a, b: a / b, (3, 4), (4,), above=0.5),
    Case("SquaredDifference", tf.math.squared_difference, (3, 4), (3, 1)),
    Case("SquaredDifference", tf.math.squared_difference, (2, 3, 4, 2, 5), (2, 1, 1, 2, 1)),
    Case("SquaredDifference", tf.math.squared_difference, (2, 3, 4, 2, 5), (1, 1, 1, 2, 5)),
    Case("Maximum", tf.maximum, (3, 4), (4,)),
    Case("Minimum", tf.minimum, (3, 4), (4,)),
    Case("Pow", tf.pow, (3, 4), (4,), above=0.5),
    Case("SelectV2", lambda a, b: tf.where(a > 0.3, a, b), (3, 4), (4,)),
    Case("Select", lambda a, b: tf.raw_ops.Select(condition=a > 0.3, x=a, y=b), (3, 4), (3, 4)),
    Case("Neg", lambda x: -x, (3, 4)),
    Case("Identity", tf.identity, (3, 4)),
    Case("IdentityN", lambda a, b: tf.identity_n([a, b]), (3, 4), (2,)),
    Case("Exp", tf.exp, (3, 4)),
    Case("Log", tf.math.log, (3, 4), above=0.2),
    Case("Log1p", tf.math.log1p, (3, 4), above=0.2),
    Case("Expm1", tf.math.expm1, (3, 4)),
    Case("Sqrt", tf.sqrt, (3, 4), above=0.2),
    Case("Rsqrt", tf.math.rsqrt, (3, 4), above=0.2),
    Case("Square", tf.square, (3, 4)),
    Case("Reciprocal", tf.math.reciprocal, (3, 4), above=0.2),
    Case("Abs", tf.abs, (3, 4)),
    Case("Sin", tf.sin, (3, 4)),
    Case("Cos", tf.cos, (3, 4)),
    Case("Tanh", tf.tanh, (3, 4)),
    Case("Sigmoid", tf.sigmoid, (3, 4)),
    Case("Softplus", tf.math.softplus, (3, 4)),
    Case("Softsign", tf.nn.softsign, (3, 4)),
    Case("Relu", tf.nn.relu, (3, 4)),
    Case("Relu", lambda a, b: tf.nn.relu(a @ b), (3, 4), (4, 5)),
    Case("Relu6", lambda x: tf.nn.relu6(x * 5.0), (3, 4)),
    Case("Relu6", lambda a, b: tf.nn.relu6(5.0 * a @ b), (3, 4), (4, 5)),
    Case("LeakyRelu", lambda x: tf.nn.leaky_relu(x, 0.2), (3, 4)),
    Case("Elu", tf.nn.elu, (3, 4)),
    Case("Selu", tf.nn.selu, (3, 4)),
    Case("Erf", tf.math.erf, (3, 4)),
    Case("Erfc", tf.math.erfc, (3, 4)),
    Case("Atan2", tf.atan2, (3, 4), (4,)),
    # A gate on the sign of a number, as Keras's argmax has it.
    Case(
        "BitwiseAnd",
        lambda x: x * tf.cast(tf.bitwise.bitwise_and(tf.bitcast(x, tf.int32), tf.int32.min) < 0, tf.float32),
        [1.5, -2.0, 0.0, -0.0],
    ),
    Case("Cast", lambda x: tf.cast(tf.cast(x, tf.float64), tf.float32), (3, 4)),
]


@cases(*CASES)
def test_elementwise_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(elementwise, CASES)
