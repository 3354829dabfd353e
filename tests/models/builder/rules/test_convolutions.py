from __future__ import annotations

from typing import Any

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import convolutions
from fleetfed.models.builder.rules.convolutions import _MAX_DEPTHWISE_CHANNELS as MAX_CHANNELS

pytestmark = MARKS


def conv(*options: Any) -> Any:
    return lambda x, kernel: tf.nn.conv2d(x, kernel, *options)


CASES = [
    Case("Conv2D", conv(1, "VALID"), (2, 7, 8, 3), (3, 2, 3, 4)),
    Case("Conv2D", conv(1, "VALID"), (2, 7, 8, 3), (1, 1, 3, 4)),
    Case("Conv2D", conv((2, 3), "SAME"), (2, 7, 8, 3), (3, 2, 3, 4)),
    Case("Conv2D", conv(2, "SAME"), (2, 7, 8, 3), (1, 1, 3, 4)),
    # In groups, as Keras does it: TensorFlow has a gradient for them only if it is compiled.
    Case(
        "Conv2D",
        lambda x, kernel: tf.function(conv((3, 2), "VALID"), jit_compile=True)(x, kernel),
        (2, 9, 8, 4),
        (2, 3, 2, 6),
    ),
    Case(
        "Conv2DBackpropInput",
        lambda x, kernel: tf.nn.conv2d_transpose(x, kernel, (2, 7, 8, 4), 2, "SAME"),
        (2, 4, 4, 3),
        (3, 3, 4, 3),
    ),
    Case(
        "Conv2DBackpropInput",
        lambda x, kernel: tf.nn.conv2d_transpose(x, kernel, (2, 4, 5, 8), 1, "SAME"),
        (2, 4, 5, 9),
        (3, 3, 8, 9),
    ),
    Case(
        "Conv2DBackpropInput",
        lambda x, kernel: tf.nn.conv2d_transpose(x, kernel, (2, 7, 10, 8), 2, "SAME"),
        (2, 4, 5, 9),
        (3, 3, 8, 9),
    ),
    *(
        Case(
            "DepthwiseConv2dNative",
            lambda x, kernel, s=stride, p=padding: tf.nn.depthwise_conv2d(x, kernel, (1, s, s, 1), p),
            (2, 7, 8, 3),
            (3, 3, 3, multiple),
        )
        for stride, padding, multiple in ((1, "SAME", 1), (2, "SAME", 1), (2, "VALID", 2))
    ),
    # More channels times examples than the runtimes' kernel takes at once. Squared, or its gradient would be constant,
    # and XNNPACK's work.
    Case(
        "DepthwiseConv2dNative",
        lambda x, kernel: tf.square(tf.nn.depthwise_conv2d(x, kernel, (1, 1, 1, 1), "VALID")),
        (3, 3, 2, MAX_CHANNELS // 2),
        (2, 2, MAX_CHANNELS // 2, 1),
    ),
]


@cases(*CASES)
def test_convolution_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(convolutions, CASES)
