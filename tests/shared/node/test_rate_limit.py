from __future__ import annotations

from fleetfed.shared.node.rate_limit import RateLimiter


def test_limiter_allows_a_burst_then_enforces_the_rate_per_sender() -> None:
    limiter = RateLimiter(rate=10, burst=20)
    assert [limiter.spend("a", now=0) for _ in range(20)] == [0.0] * 20
    assert limiter.spend("a", now=0) > 0
    assert limiter.spend("b", now=0) == 0, "what one sender does costs that one alone"
    assert not limiter.allows("a", now=0)
    assert limiter.allows("a", now=0.2)


def test_rejected_requests_consume_no_tokens() -> None:
    limiter = RateLimiter(rate=1, burst=1)
    assert [limiter.allows("a", now=0) for _ in range(5)] == [True, True, False, False, False]
    assert limiter.allows("a", now=1)
    assert not limiter.allows("a", now=1)


def test_backward_clock_jump_neither_adds_nor_removes_tokens() -> None:
    limiter = RateLimiter(rate=10, burst=5)
    for _ in range(10):
        limiter.spend("a", now=100)
    assert limiter.spend("a", now=50, cost=0) == 0.5
    limiter.spend("b", now=100, cost=10)
    assert [limiter.allows("b", now=now) for now in (50, 50.6)] == [False, True]


def test_limiter_evicts_idle_senders_when_full() -> None:
    limiter = RateLimiter(rate=1, burst=5)
    for number in range(20_000):
        limiter.spend(str(number), now=0)
        limiter.allows("flood", now=0, cost=10)
    assert len(limiter) <= 10_000
    assert not limiter.allows("flood", now=0)
