"""Follows the README's example, for the tests that run it in different environments."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

from fleetfed_testing.documents import ROOT, steps

README: Final = ROOT / "README.md"
SCORE: Final = re.compile(r"(\d+) of 397 correct")


def improve_deployed_model(clone: Path, environment: Path) -> tuple[int, int]:
    """Type the example into one shell, and return the application's right answers before and after the training.

    Args:
        clone: an empty directory, which gets the files that the example needs.
        environment: the virtual environment that becomes its ``.venv``.
    """
    (clone / ".venv").symlink_to(environment)
    example = clone / "examples" / "deployed"
    example.mkdir(parents=True)
    # Leave out what an earlier run in the real clone has written.
    for source in (ROOT / "examples" / "deployed").iterdir():
        if source.suffix in (".py", ".tflite"):
            shutil.copy(source, example)

    script = "\n".join(map(str, steps(README, first="## Improve a deployed model", last="## Deploy")))
    variables = os.environ | {"PATH": os.defpath, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(["sh", "-ec", script], cwd=clone, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    before, after = map(int, SCORE.findall(done.stdout))
    return before, after
