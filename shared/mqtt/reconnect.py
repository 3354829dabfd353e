"""Choose the backoff delay, the cluster node and the MQTT version for the next connection attempt."""

from __future__ import annotations

import dataclasses
import math
import random
import zlib
from typing import Final

from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol, split_address
from fleetfed.shared.mqtt.reasons import ReasonCode

FIRST_RETRY_MAX_SECONDS: Final = 0.2
"""The first delay is short, so that the client recovers from a brief interruption almost at once."""

STABLE_CONNECTION_SECONDS: Final = 10.0
"""A connection that lasts this long resets the backoff."""

_MAX_BACKOFF_DOUBLINGS: Final = 16
"""This is enough to reach every cap. An unbounded exponent would overflow after a month offline."""
_FIRST_TAKEOVER_PAUSE_SECONDS: Final = 10.0
_MAX_TAKEOVER_PAUSE_SECONDS: Final = 900.0
"""After a takeover, the client pauses and leaves the connection to the other process with its identity."""
_REFUSED_SECONDS_BEFORE_LONG_PAUSES: Final = 60.0
_MAX_REFUSED_PAUSE_SECONDS: Final = 900.0
_TAKEOVER_RESET_SECONDS: Final = 3600.0
"""A connection that lasts this long resets the count of takeovers."""


class Backoff:
    """Exponential backoff with full jitter: a uniform delay between zero and a bound that doubles.

    A thousand clients that lose their broker together reconnect spread out over time. Two clients that fight over one
    identity disconnect each other ever more slowly, because only a connection that lasted resets the bound.

    >>> backoff = Backoff(random.Random(1), cap=8.0)
    >>> [bound for _ in range(6) for bound in [backoff.bound] if backoff.delay() <= bound]
    [0.2, 1.0, 2.0, 4.0, 8.0, 8.0]
    """

    def __init__(self, rng: random.Random, *, cap: float = 60.0) -> None:
        self._rng = rng
        self._cap = cap
        self._attempt = 0
        self._takeovers = 0
        self._was_taken_over = False
        self._refused_seconds = 0.0

    @property
    def bound(self) -> float:
        """The longest that the next delay can be, in seconds."""
        uncapped = (
            FIRST_RETRY_MAX_SECONDS
            if self._attempt == 0
            else float(2 ** min(self._attempt - 1, _MAX_BACKOFF_DOUBLINGS))
        )
        return min(uncapped, self._cap)

    def delay(self, max_seconds: float = math.inf) -> float:
        """Return the seconds to wait before the next attempt. ``max_seconds`` lowers the bound for this one."""
        if self._was_taken_over:
            self._was_taken_over = False
            longest = min(
                _MAX_TAKEOVER_PAUSE_SECONDS, _FIRST_TAKEOVER_PAUSE_SECONDS * 2.0 ** min(self._takeovers - 1, 16)
            )
            return self._rng.uniform(longest / 2, longest)
        delay = self._rng.uniform(0.0, min(self.bound, max_seconds))
        self._attempt += 1
        return delay

    def delay_after_refusal(self) -> float:
        """Return a delay that grows with the time for which the broker has refused the client, up to 15 minutes.

        Retries slow down because each attempt costs a TLS handshake, and a refusal that has lasted a minute rarely ends
        soon.
        """
        delay = self.delay()
        if self._refused_seconds >= _REFUSED_SECONDS_BEFORE_LONG_PAUSES:
            longest = min(self._refused_seconds, _MAX_REFUSED_PAUSE_SECONDS)
            delay = self._rng.uniform(longest / 2, longest)
        self._refused_seconds += delay
        return delay

    def timed_out(self) -> None:
        """Record an attempt that timed out. The broker may be overloaded, so the bound rises to the cap at once."""
        self._attempt = _MAX_BACKOFF_DOUBLINGS + 1

    def connected_for(self, seconds: float, *, taken_over: bool = False) -> None:
        """Record the end of a connection.

        Args:
            seconds: how long the connection lasted.
            taken_over: whether another process with the same identity ended the connection. Reconnecting would evict
                that process, so the next delay is long.
        """
        if seconds >= _TAKEOVER_RESET_SECONDS:
            self._takeovers = 0
        if seconds >= STABLE_CONNECTION_SECONDS:
            self._attempt = 0
            self._refused_seconds = 0.0
        if taken_over:
            self._takeovers += 1
            self._was_taken_over = True


class Addresses:
    """Fails over between the nodes of a broker cluster, and stays with one that works.

    The client's id decides where to begin, so that a fleet spreads over the nodes and a member that restarts returns to
    its previous node. If one node fails, the next is tried at once. The client pauses once all have failed.

    Args:
        config: the configuration with all addresses.

    Attributes:
        config: the configuration for the current attempt, with one host and one port.

    Example::

        connect(addresses.config)
        at_once = addresses.failed()        # not reached, or thrown out
        at_once = addresses.lost(seconds)   # a connection ended
    """

    def __init__(self, config: ConnectionConfig) -> None:
        addresses = [(config.host, config.port), *(split_address(address, config.port) for address in config.others)]
        self._nodes = [dataclasses.replace(config, host=host, port=port) for host, port in addresses]
        self._node_index = zlib.crc32(config.client_id.encode()) % len(self._nodes)
        self._failed_node_count = 0
        self.config = self._nodes[self._node_index]

    def failed(self) -> bool:
        """Record a failed attempt at this node. Return whether to try the next one without a pause."""
        self._node_index = (self._node_index + 1) % len(self._nodes)
        self.config = self._nodes[self._node_index]
        self._failed_node_count += 1
        if self._failed_node_count < len(self._nodes):
            return True
        self._failed_node_count = 0
        return False

    def lost(self, seconds: float) -> bool:
        """Record a lost connection that lasted ``seconds``. Return whether to try the next node without a pause."""
        if seconds >= STABLE_CONNECTION_SECONDS:
            self._failed_node_count = 0
            return False
        return self.failed()


_only_v311: set[tuple[str, int]] = set()


class VersionChoice:
    """The MQTT version to try next at one broker: 5 first, then 3.1.1 if the broker does not support 5.

    An explicit rejection (CONNACK 0x84, or 0x01 from an old broker) is remembered for the life of the process. Some old
    brokers just close the connection instead. A broker that is shutting down does that too, so 3.1.1 is used for the
    next attempt only. Otherwise one restart at the wrong moment would cost the reason codes of MQTT 5 until the process
    ends.

    Example::

        version5 = choice.version5()
        ...connect...
        choice.reset() | choice.rejected(code) | choice.closed()
    """

    def __init__(self, config: ConnectionConfig) -> None:
        self._protocol = config.protocol
        self._broker = (config.host, config.port)
        self._closed_on_v5 = False

    def version5(self) -> bool:
        """Return whether the next attempt uses MQTT 5."""
        if self._protocol is not Protocol.AUTO:
            return self._protocol is Protocol.V5
        return self._broker not in _only_v311 and not self._closed_on_v5

    def reset(self) -> None:
        """Try MQTT 5 next: the broker accepted the client, or could not be reached."""
        self._closed_on_v5 = False

    def rejected(self, code: int) -> bool:
        """Record a rejection with the MQTT 5 reason ``code``. Return whether to try 3.1.1 at once."""
        if (
            code == ReasonCode.UNSUPPORTED_PROTOCOL_VERSION
            and self._protocol is Protocol.AUTO
            and self._broker not in _only_v311
        ):
            _only_v311.add(self._broker)
            return True
        self._closed_on_v5 = False
        return False

    def closed(self) -> bool:
        """Record that the broker closed without answering. Return whether to try 3.1.1 at once."""
        if self._protocol is Protocol.AUTO and self.version5():
            self._closed_on_v5 = True
            return True
        self._closed_on_v5 = False
        return False
