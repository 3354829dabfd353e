"""Covers daily rounds with default settings, in fleets whose devices are not on at the same time."""

from __future__ import annotations

import pytest

from tests.simulation.routine import HOUR, always, live, vehicle, window

pytestmark = pytest.mark.slow
DEADLINE = 23 * 3600


def test_vehicles_count_although_gateways_and_broker_lose_power() -> None:
    report = live({"plant": [always] * 5, "vans": [vehicle] * 6}, days=2, outages=True, deadline=DEADLINE)
    for site in report.sites.values():
        assert (site.days, site.trainings) == ({1, 2}, site.counted.total())
    assert 0 < report.seconds < 300, "the training time excludes the hours for which devices were off"


def test_second_time_zone_counts_although_the_first_has_a_cohort() -> None:
    report = live({"zones": [window(22)] * 5 + [window(7)] * 5}, days=2, deadline=DEADLINE)
    assert all(report.sites["zones"].counted.values())


def test_dead_site_and_small_site_neither_train_nor_keep_delaying_rounds() -> None:
    dead = [lambda _day, _rng: [(23 * HOUR, "off")]] * 5
    report = live({"plant": [always] * 5, "home": [always] * 2, "dead": dead}, days=3, deadline=DEADLINE)
    assert [round(hours) for hours in report.hours] == [23, 23, 0]
    assert [site.trainings for site in report.sites.values()] == [15, 0, 0]


def test_small_fraction_invites_whole_cohorts_whose_updates_all_count() -> None:
    # The smaller site is drawn in about a third of the rounds, so six rounds would miss it for one seed in fifteen.
    report = live({"east": [always] * 8, "west": [always] * 5}, days=18, selection={"fraction": 0.3})
    assert report.rounds == 18
    for site, cohort in zip(report.sites.values(), (6, 5), strict=True):
        assert site.trainings == site.counted.total() == cohort * len(site.days) > 0
