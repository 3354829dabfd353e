"""What applications gain from releases: how good their model is, and how bad it ever is.

A fleet of real processes trains the digits model on uneven data, with a third of the devices in each round. The
coordinator judges versions by one half of the validation examples; here, each version is measured on the other half.
The table has the mean and the worst accuracy over all versions after the first ten, for applications that use the
latest version, and for those that use releases.

    python -m bench.learning.releases --rounds 100
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from bench.support.local_run import LocalRun, run
from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog, candidate
from fleetfed.cloud_coordinator.coordinator.settings.database_url import sqlite_url
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import VersionRecord
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.metric import Score

_WARM_UP: Final = 10


def measure(state: Path, test: Path, directory: Path) -> tuple[list[VersionRecord], list[float]]:
    """Return all versions, the oldest first, and the accuracy of each on the test examples."""
    blobs = BlobStore(state / "blobs")
    store = CoordinatorStore(sqlite_url(state / "coordinator.db"), blobs)
    versions, accuracies = store.versions(limit=100_000)[::-1], []
    with np.load(test) as data:
        x, y = data["x"].astype(np.float32), data["y"].astype(np.int32)
    for version in versions:
        assert version.file is not None
        path = directory / "version.tflite"
        path.write_bytes(blobs.get(version.file))
        with Model(path, ModelCard.decode(blobs.get(version.card))) as model:
            accuracies.append(model.evaluate(x, y).score_sum / len(y))
    store.close()
    return versions, accuracies


def used(versions: Sequence[VersionRecord], policy: ReleaseConfig) -> list[int]:
    """Return the version that applications use after each version, as an index."""
    log, found = ReleaseLog(), []
    for index, made in enumerate(versions):
        chosen = made if not index else candidate(log, policy, base=versions[index - 1], made=made, last=False)
        if chosen is not None:
            ref = chosen.card_ref
            release = Release(version=chosen.version, sha256=chosen.sha256, card=ref, file=ref, decided=0)
            log = log.add(release, Score.of(chosen.metrics), now=index)
        found.append(log.named[0].version - versions[0].version)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--devices", type=int, default=15)
    parser.add_argument("--alpha", type=float, default=0.1, help="smaller is more uneven")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fleetfed-releases-") as temporary:
        place = Path(temporary)
        training = {"epochs": 5, "optimizer": "adam", "learning_rate": 0.003}
        wanted = LocalRun(
            devices=options.devices,
            policy=Policy(minimum_cohort=3),
            rounds={
                "rounds": options.rounds,
                "fraction": 0.33,
                "training": training,
                "stop_at_divergence": False,
            },
            partition="dirichlet",
            alpha=options.alpha,
            tables={"storage": {"keep_versions": options.rounds + 10}},
            test=place / "test.npz",
        )
        asyncio.run(run(wanted, place / "fleet"))
        versions, accuracies = measure(place / "fleet" / "coordinator" / "state", place / "test.npz", place)
    measured = np.array(accuracies)
    print(f"{'applications use':<44} {'mean':>6} {'worst':>6} {'releases':>8}")
    everything = list(range(len(versions)))
    for name, chosen in (
        ("the latest version", everything),
        ("releases", used(versions, ReleaseConfig())),
        ("releases, one in ten versions at most", used(versions, ReleaseConfig(every=10))),
        ("releases, as soon as one is good enough", used(versions, ReleaseConfig(every=1))),
    ):
        seen = measured[chosen[_WARM_UP:]]
        print(f"{name:<44} {seen.mean():>6.1%} {seen.min():>6.1%} {len(set(chosen)):>8}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
