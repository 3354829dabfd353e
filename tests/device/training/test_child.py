"""Messages between a device and its training process; `test_supervisor` runs the process itself."""

from __future__ import annotations

import pickle
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from fleetfed.device.training.child import Returned, Signal, receive, send


def test_messages_larger_than_the_socket_buffer_keep_their_framing() -> None:
    messages = [Returned(bytes(range(256)) * 4096), Signal.CANCEL]
    ours, theirs = socket.socketpair()
    with ThreadPoolExecutor(1) as thread, ours, theirs:
        for message in messages:
            thread.submit(send, theirs, message)
        assert [pickle.loads(receive(ours)) for _ in messages] == messages


def test_truncated_message_from_a_closed_peer_raises_eof_error() -> None:
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            send(theirs, Signal.CANCEL)
            theirs.sendall(ours.recv(1000)[:-1])
        with pytest.raises(EOFError):
            receive(ours)
