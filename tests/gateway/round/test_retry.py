"""When an unanswered message is sent again."""

from fleetfed.gateway.round.retry import FIRST_RETRY_DELAY_MS, RetryTimer


def test_a_new_timer_is_not_due() -> None:
    assert RetryTimer().due is None


def test_a_new_timer_begins_with_the_shortest_pause() -> None:
    timer = RetryTimer()
    timer.start(7)
    assert timer.due == 7 + FIRST_RETRY_DELAY_MS
