"""One session through the gateway's HTTPS port, opened with HTTP CONNECT (RFC 9110, section 9.3.6)."""

import asyncio
import base64
import contextlib
import http.client
import io
import ssl
from collections.abc import Awaitable, Callable
from typing import Self

from ._errors import TunnelError
from ._liveness import DEAD_PEER_SECONDS, KEEPALIVE, watch_retransmissions
from ._settings import Settings

CHUNK_BYTES = 64 << 10
MAX_HEAD_BYTES = 64 << 10


class Tunnel:
    """A TLS stream that supports half-close (RFC 8446, section 6.1), which the standard library's do not."""

    def __init__(self, settings: Settings, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = settings.tls.wrap_bio(self._incoming, self._outgoing, server_hostname=settings.url.host)
        self._plaintext, self._at_eof = b"", False

    @classmethod
    async def open(cls, settings: Settings, resource: str) -> Self:
        gateway, proxy = settings.url, settings.proxy
        first_hop = (proxy.host, proxy.port or 80) if proxy else (gateway.host, gateway.port or 443)
        reader, writer = await asyncio.wait_for(asyncio.open_connection(*first_hop), DEAD_PEER_SECONDS)
        try:
            for option in KEEPALIVE:
                writer.get_extra_info("socket").setsockopt(*option)
            watch_retransmissions(writer.transport)
            if proxy:
                login = base64.b64encode(f"{proxy.username}:{proxy.password}".encode()).decode()
                authority = gateway.netloc.decode() + ("" if gateway.port else ":443")
                writer.write(connect_request(authority, f"Basic {login}" if proxy.username else None))
                await read_response(lambda: reader.read(CHUNK_BYTES), "the proxy")
            tunnel = cls(settings, reader, writer)
            await tunnel._handshake()
            await tunnel.write(connect_request(f"{resource.replace('/', '.')}:1", settings.authorization()))
            tunnel._plaintext = await read_response(tunnel.read, "the gateway")
            return tunnel
        except BaseException:
            writer.transport.abort()
            raise

    async def read(self) -> bytes:
        """Returns the next bytes, or none after the gateway's `close_notify`."""
        self._decrypt()
        while not (self._plaintext or self._at_eof):
            await self._receive()
            # OpenSSL fails a shutdown if records are waiting, so none may be left when another task runs.
            self._decrypt()
        data, self._plaintext = self._plaintext, b""
        return data

    async def write(self, data: bytes) -> None:
        self._tls.write(data)
        await self._flush()

    async def write_eof(self) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.unwrap()
        await self._flush()

    async def close(self) -> None:
        """Closes the connection once everything has been sent."""
        self._writer.close()
        await self._writer.wait_closed()

    def abort(self) -> None:
        """Closes the connection without `close_notify`, so that the gateway resets the session."""
        self._writer.transport.abort()

    async def _handshake(self) -> None:
        while True:
            try:
                return self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                await self._receive()

    def _decrypt(self) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            with contextlib.suppress(ssl.SSLZeroReturnError):
                while data := self._tls.read(CHUNK_BYTES):
                    self._plaintext += data
            self._at_eof = True

    async def _receive(self) -> None:
        if not (data := await self._reader.read(CHUNK_BYTES)):
            raise TunnelError("the connection to the gateway was interrupted")
        self._incoming.write(data)

    async def _flush(self) -> None:
        self._writer.write(self._outgoing.read())
        await self._writer.drain()


def connect_request(authority: str, credentials: str | None) -> bytes:
    authorization = f"Proxy-Authorization: {credentials}\r\n" if credentials else ""
    return f"CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n{authorization}\r\n".encode()


async def read_response(read: Callable[[], Awaitable[bytes]], peer: str) -> bytes:
    """Reads a successful response to CONNECT, and returns the bytes that follow it."""
    received = b""
    while b"\r\n\r\n" not in received:
        if len(received) > MAX_HEAD_BYTES or not (data := await read()):
            raise TunnelError(f"{peer} did not respond to CONNECT")
        received += data
    head, _, rest = received.partition(b"\r\n\r\n")
    status_line, _, fields = head.partition(b"\r\n")
    status = status_line.decode(errors="replace").partition(" ")[2]
    if not status.startswith("2"):
        headers = http.client.parse_headers(io.BytesIO(fields))
        message = headers.get("warren-error", f"{peer} responded to CONNECT with {status}")
        raise TunnelError(message, headers.get("warren-reason", ""))
    return rest
