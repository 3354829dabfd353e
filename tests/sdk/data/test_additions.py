"""Added examples are divided, and the earlier ones stay where they are."""

import numpy as np

from fleetfed.sdk.data.additions import Additions, count_new
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.splitting import places


def examples(numbers, y=None):
    x = np.asarray(numbers, np.float32)[:, None]
    return Examples.of(x, np.asarray(x[:, 0] % 3 if y is None else y, np.int32))


def numbers(part):
    return set(part.x[:, 0].astype(int).tolist())


def divide(current, devices, validation):
    additions = Additions(validation, np.random.default_rng(0))
    return [*additions.divide(current, devices), additions.validation(has_all_sources=True)]


EARLIER = [examples(range(4)), examples(range(4, 8)), examples(range(8, 10))]


def test_new_examples_are_divided_and_none_moves():
    parts = divide(examples(range(30)), EARLIER[:2], EARLIER[2])
    assert [len(part) for part in parts] == [12, 12, 6]
    assert all(numbers(before) < numbers(after) for before, after in zip(EARLIER, parts, strict=True))
    assert set().union(*map(numbers, parts)) == set(range(30))
    assert count_new(parts, EARLIER) == 20


def test_deleted_examples_leave_and_corrected_ones_only_train():
    *devices, validation = divide(examples(range(1, 10), [7] * 8 + [0]), EARLIER[:2], EARLIER[2])
    assert numbers(validation) == {9}
    assert numbers(devices[0]) | numbers(devices[1]) == set(range(1, 9))


def test_repeated_inputs_keep_their_numbers_on_each_side():
    earlier = [examples([1, 1, 1], [0, 0, 1]), examples([1, 1], [0, 1])]
    device, validation = divide(examples([1] * 5, [0, 0, 0, 1, 1]), earlier[:1], earlier[1])
    assert (sorted(device.y), sorted(validation.y)) == ([0, 0, 1], [0, 1])


def test_new_windows_that_share_a_row_with_earlier_ones_are_left_out():
    log = examples(range(40), [0] * 40)
    log = Examples.of(log.x, log.y, places=places.of_windows(np.arange(40), 4))
    device, validation = divide(log, [log.take(np.arange(10))], log.take(np.arange(13, 20)))
    assert numbers(validation) == set(range(13, 20))
    assert numbers(device) == {*range(10), *range(23, 40)}
