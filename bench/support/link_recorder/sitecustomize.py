"""Record what one device sends and receives inside TLS, with the kernel's byte counts, for the traffic benchmarks."""

import json
import os
import ssl
import sys
from pathlib import Path
from typing import Any

from fleetfed.shared.mqtt.meter import ByteCount, kernel_count

_send, _recv = ssl.SSLSocket.send, ssl.SSLSocket.recv


def record(connection: ssl.SSLSocket, direction: str, data: bytes) -> None:
    count = kernel_count(connection) or ByteCount()
    with Path(os.environ["LINK_LOG"]).open("a") as log:
        print(json.dumps([direction, data.hex(), count.sent, count.received]), file=log)


def send(connection: ssl.SSLSocket, data: Any, *flags: int) -> int:
    sent = _send(connection, data, *flags)
    record(connection, "up", bytes(data[:sent]))
    return sent


def recv(connection: ssl.SSLSocket, *arguments: int) -> bytes:
    data = _recv(connection, *arguments)
    record(connection, "down", data)
    return data


if any("d-01" in Path(each).parts for each in sys.orig_argv):
    ssl.SSLSocket.send, ssl.SSLSocket.recv = send, recv  # type: ignore[method-assign, assignment]
