"""Detects a gateway whose host has died without closing its connections."""

import asyncio
import socket
import sys

DEAD_PEER_SECONDS = 20
CHECK_INTERVAL_SECONDS = 4
# These take 13 seconds at Linux's minimum retransmission timeout.
MAX_RETRANSMISSIONS = 6


def tcp_options(**options: int) -> list[tuple[int, int, int]]:
    """Returns the options that this platform has."""
    return [(socket.IPPROTO_TCP, getattr(socket, name), value) for name, value in options.items() if hasattr(socket, name)]


KEEPALIVE = [
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    *tcp_options(TCP_KEEPIDLE=10, TCP_KEEPALIVE=10, TCP_KEEPINTVL=1, TCP_KEEPCNT=10),
]


def watch_retransmissions(transport: asyncio.WriteTransport) -> None:
    """Aborts a connection whose data goes unacknowledged, which suspends keepalive.

    `TCP_USER_TIMEOUT` would also end a healthy connection under backpressure.
    """
    connection = transport.get_extra_info("socket")
    if sys.platform != "linux" or connection.fileno() < 0:
        return
    _state, _ca_state, retransmissions = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)
    if retransmissions >= MAX_RETRANSMISSIONS:
        transport.abort()
    else:
        asyncio.get_running_loop().call_later(CHECK_INTERVAL_SECONDS, watch_retransmissions, transport)
