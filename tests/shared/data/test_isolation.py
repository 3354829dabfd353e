"""Whatever happens to a reader, its caller gets a result or one kind of error."""

import signal
import time
from functools import partial

import pytest

from fleetfed.shared.data.isolation import ReadFailedError, read_isolated


@pytest.fixture
def file(tmp_path):
    (tmp_path / "data.csv").write_bytes(b"a,label\n")
    return tmp_path / "data.csv"


def test_result_of_the_process_is_returned(file):
    assert read_isolated(file, file.read_bytes, timeout=100) == b"a,label\n"


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("read", "timeout", "message"),
    [
        (partial(signal.raise_signal, signal.SIGKILL), 100, r"data\.csv has ended \(Killed"),
        (partial(bytes, 1 << 62), 100, "MemoryError"),
        (partial(time.sleep, 100), 0.1, "took more than 0.1 s.*hang_seconds"),
    ],
    ids=["killed", "memory", "endless"],
)
def test_failure_of_the_process_is_an_error_with_its_cause(file, read, timeout, message):
    with pytest.raises(ReadFailedError, match=message):
        read_isolated(file, read, timeout=timeout)


def test_any_error_for_a_directory_is_converted(tmp_path):
    with pytest.raises(ReadFailedError, match="division by zero"):
        read_isolated(tmp_path, lambda: 1 / 0, timeout=100)
