from __future__ import annotations

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import resizing

pytestmark = MARKS
CASES = [
    *(
        Case(operation, lambda x, k=kind, s=size: tf.image.resize(x, s, k), (2, 4, 5, 3))
        for operation, kind in (
            ("ResizeBilinear", "bilinear"),
            ("ResizeNearestNeighbor", "nearest"),
            ("ResizeBicubic", "bicubic"),
        )
        for size in ((8, 10), (3, 7))
    ),
    Case("ScaleAndTranslate", lambda x: tf.image.resize(x, (3, 2), "bilinear", antialias=True), (2, 6, 7, 3)),
]


@cases(*CASES)
def test_resize_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(resizing, CASES)
