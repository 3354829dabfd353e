"""CPU time of a training step inside a device's systemd unit, compared with one outside it.

Both run from the Debian packages, in a container with systemd. A third run adds ``ProcSubset=pid``, which turns XNNPACK
off. It shows that the sandbox applies, and what XNNPACK costs in memory. Needs root, Docker and mmdebstrap.

    python -m bench.training.sandbox
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from tests.ansible.bed import run
from tests.packages.builds import code_package, library_package
from tests.packages.hosts import Host, image
from tests.packages.sandbox import PYTHON, run_in_unit

LIMIT: Final = 1.2
MODELS: Final = ("digits", "fedkeeper_cnn")
NETWORK: Final = "fleetfed-bench"
_REPEATS: Final = 5

_PRINT_UNIT: Final = """
from fleetfed.cli.join import systemd, unit

device = systemd.local_service("device")
systemd.prepare([device])
print(unit.render_unit(device, {}))
"""
_TIME_STEPS: Final = """
import time
import numpy as np
from fleetfed.models import zoo
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.optimizers import Sgd
from fleetfed.shared.model.probe import random_examples
from fleetfed.shared.system import memory

built = zoo.load({name!r})
model = Model(built.data, built.card)
order = np.arange(built.card.batch)
x = random_examples(built.card, len(order))
times = []
while sum(times) < 1 or len(times) < 5:
    began = time.process_time()
    model.train_epoch(x, order % 2, optimizer=Sgd(), order=order)
    times.append(time.process_time() - began)
print(1000 * min(times), memory.peak_mb())
"""


class Step(NamedTuple):
    """The fastest step of a process, and the peak of its resident memory."""

    milliseconds: float
    megabytes: float

    def __str__(self) -> str:
        return f"{self.milliseconds:9.2f} ms {self.megabytes:4.0f} MB"


@contextmanager
def installed_host() -> Iterator[Host]:
    """Provide a booted container with a device's packages."""
    with ExitStack() as stack:
        packages = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        shutil.copy(library_package("runtime"), packages)
        code_package("1.0", packages)
        # An interrupted run may have left it.
        run("docker", "network", "create", "--internal", NETWORK, check=False)
        stack.callback(run, "docker", "network", "rm", NETWORK, check=False)
        host = Host("sandbox", NETWORK)
        stack.callback(host.down)
        host.up(image("bookworm"), packages)
        host.shell("dpkg -i /packages/*.deb")
        yield host


def measure(host: Host, model: str, unit: str | None) -> Step:
    """Train a built-in model in a unit with this text, or outside any."""
    code = _TIME_STEPS.format(name=model)
    if unit is None:
        output = host.shell(f"OPENBLAS_NUM_THREADS=1 {PYTHON} -P -", stdin=code)
    else:
        output = run_in_unit(host, unit, code)
    return Step(*map(float, output.splitlines()[-1].split()))


def main() -> int:
    """Measure each model, and print a row for it."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    ratios = []
    with installed_host() as host:
        unit = host.shell(f"{PYTHON} -P -", stdin=_PRINT_UNIT)
        print(f"{'':14}{'outside':>20}{'inside':>20}{'without XNNPACK':>20}  inside / outside")
        for model in MODELS:
            outside = []
            inside = []
            # They alternate, so that other load on the machine affects both.
            for _ in range(_REPEATS):
                outside.append(measure(host, model, None))
                inside.append(measure(host, model, unit))
            without = measure(host, model, f"{unit}\nProcSubset=pid")
            ratios.append(min(inside).milliseconds / min(outside).milliseconds)
            print(f"{model:14}{min(outside)}{min(inside)}{without}  {ratios[-1]:.2f} (limit {LIMIT})")
    return int(max(ratios) > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
