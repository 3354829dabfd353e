"""A trial on one machine gets the largest cohort that its sites allow."""

import pytest

from fleetfed.sdk.cohort import cohort_for, cohort_warning


@pytest.mark.parametrize(("devices", "fraction", "cohort"), [(50, 1.0, 5), (3, 1.0, 3), (16, 0.5, 4), (4, 0.1, 2)])
def test_the_cohort_of_a_small_site_is_lowered_with_a_warning(devices: int, fraction: float, cohort: int) -> None:
    assert cohort_for(devices, fraction) == cohort
    assert bool(cohort_warning(cohort)) == (cohort < 5)
