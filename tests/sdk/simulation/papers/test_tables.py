"""The papers' tables can be run as they stand."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.config import ClipConfig, OptimizerConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.sdk.settings import rounds_table
from fleetfed.sdk.simulation.papers.tables import PAPERS
from fleetfed.shared import config
from fleetfed.shared.trust.policy import Policy


def test_the_settings_of_every_row_are_valid() -> None:
    for table in (table for paper in PAPERS.values() for table in paper.tables.values()):
        for row in ({}, table.later_settings or {}):
            settings = {**table.settings, **row}
            # A paper's experiment must not follow the default.
            server = settings.pop("server")
            config.build(OptimizerConfig, {"name": server} if isinstance(server, str) else server, where=table.title)
            config.build(Policy, settings.pop("policy", {}), where=table.title)
            config.build(ClipConfig, settings.pop("clips", {}), where=table.title)
            config.build(RoundConfig, rounds_table(settings.pop("rounds"), settings), where=table.title)
