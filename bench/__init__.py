"""Benchmarks, each run as a module from the repository root. README.md lists them."""

import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]

# The benchmarks start brokers and fleets with the tests' `fleetfed_testing`, which is not installed.
sys.path.append(str(ROOT / "tests" / "support"))
