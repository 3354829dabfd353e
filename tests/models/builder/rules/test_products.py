from __future__ import annotations

from itertools import product

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import products

pytestmark = MARKS
BOTH = (False, True)
CASES = [
    Case("MatMul", tf.matmul, (3, 4), (4, 1)),
    *(
        Case("MatMul", lambda x, y, a=a, b=b: tf.matmul(x, y, a, b), (4, 3) if a else (3, 4), (5, 4) if b else (4, 5))
        for a, b in product(BOTH, BOTH)
    ),
    *(
        Case(
            "BatchMatMulV2",
            lambda x, y, a=a, b=b: tf.matmul(x, y, a, b),
            (2, 4, 3) if a else (2, 3, 4),
            (1, 5, 4) if b else (1, 4, 5),
        )
        for a, b in product(BOTH, BOTH)
    ),
]


@cases(*CASES)
def test_product_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(products, CASES)
