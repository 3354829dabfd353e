from __future__ import annotations

from typing import Any

import numpy as np
from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import augmentation

pytestmark = MARKS
TURNED = np.array(
    [[0.81, -0.57, 1.337, 0.61, 0.83, -2.213, 0, 0], [1.73, 0.11, -9.657, -0.19, 1.91, -7.713, 0.01, 0.02]],
    dtype=np.float32,
)


def project(fill: str, interpolation: str = "BILINEAR") -> Any:
    def function(images: Any, transforms: Any) -> Any:
        return tf.raw_ops.ImageProjectiveTransformV3(
            images=tf.stop_gradient(images),
            transforms=tf.stop_gradient(transforms),
            output_shape=(6, 8),
            fill_value=0.3,
            fill_mode=fill,
            interpolation=interpolation,
        )

    return function


CASES = [
    *(
        Case("ImageProjectiveTransformV3", project(*options), (2, 5, 7, 3), TURNED)
        for options in (("CONSTANT",), ("REFLECT",), ("WRAP",), ("NEAREST",), ("REFLECT", "NEAREST"))
    ),
    Case("RGBToHSV", lambda x: tf.image.rgb_to_hsv(tf.stop_gradient(x)), (2, 4, 5, 3), above=0.0),
    Case("HSVToRGB", lambda x: tf.image.hsv_to_rgb(tf.stop_gradient(tf.sigmoid(x))), (2, 4, 5, 3)),
]


@cases(*CASES)
def test_augmentation_rule_values_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(augmentation, CASES)
