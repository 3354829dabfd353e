"""Covers the metrics of a fleet of real processes, under masks and with differential privacy."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.pooled_metrics import assert_equal_to_sklearn, held_out
from fleetfed_testing.simulated_digits import DIGITS

from fleetfed import Fleet, partition
from fleetfed.sdk.local import layout
from fleetfed.shared import toml_text
from tests.sdk.test_callbacks import Recorder


@pytest.mark.slow
async def test_fleet_metrics_match_the_metrics_of_the_pooled_data(tmp_path: Path) -> None:
    parts = partition(DIGITS.x, DIGITS.y, devices=4)
    rounds = {"mode": "secure", "minimum_cohort": 2, "minimum_sums": 1, "quorum_fraction": 1.0}
    async with prepared(
        tmp_path,
        devices=4,
        cohort=2,
        policy={"exact_statistics": True},
        gateways=2,
        rounds=rounds,
    ) as local:
        local.learn_digits()
        for name, (x, y) in parts.items():
            np.savez(tmp_path / f"{name}.npz", x=x, y=y)
        await local.start()
        config, identity = tmp_path / "watcher.toml", local.directory.keys / "identities" / layout.WATCHER_ID
        config.write_text(
            toml_text.dumps({"identity": str(identity), "broker": {"host": layout.LOOPBACK_HOST, "port": local.port}})
        )
        fleet = Fleet(config, timeout=60)

        recorder = Recorder()
        before = fleet.fit(2, epochs=3, callbacks=[recorder])
        assert recorder.calls[1:] == [*before.history, before]
        run = fleet.fit(1, metrics=["auc", "perplexity"], monitor="f1")
        x, y = held_out(parts.values(), 0.2)
        assert_equal_to_sklearn(run.metrics.holdout, y, run.predict(x))
        assert run.history[0]["holdout_f1"] == pytest.approx(before.evaluate(x, y)["f1"])
        assert run.best.sha256 == before.sha256
        assert len(run.metrics.sites) == 2
        for site in run.metrics.sites:
            x, y = held_out((parts[each.id] for each in local.tree.devices if each.site == site), 0.2)
            assert_equal_to_sklearn(fleet.metrics(site).holdout, y, run.predict(x))

        exact = np.mean([run.evaluate(*held_out([each], 0.2))["accuracy"] for each in parts.values()])
        privacy = {"mechanism": "devices", "honest": 2, "epsilon": 1000, "participations": 1}
        private = fleet.fit(1, metrics=["accuracy"], privacy=privacy, update_bytes=3000)
        (row,) = private.history
        assert row["epsilon_spent"]
        assert row["epsilon"] is None
        assert 0 < abs(row["holdout_accuracy"] - exact) < 6 * row["holdout_noise"]
        # The inverse is the noisy total in standard deviations: about 6.3, plus a standard normal variable.
        assert 2 < 1 / row["holdout_noise"] < 11
        assert not private.metrics.sites
