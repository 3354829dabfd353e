import runpy
from pathlib import Path

import pytest

from fleetfed.models.importer.rules import OPERATOR_RULES

pytestmark = pytest.mark.tensorflow


def test_every_rule_is_compared_with_tensorflow():
    covered = set()
    for name in ("arithmetic", "layers", "recurrent", "shapes"):
        for case in runpy.run_path(str(Path(__file__).with_name(f"test_{name}.py")))["CASES"]:
            covered |= case.operators
    assert covered == OPERATOR_RULES.keys()
