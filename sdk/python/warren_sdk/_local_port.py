"""A loopback port whose connections are forwarded to one resource."""

import asyncio
import contextlib
import re
import socket
import struct
import threading
from types import TracebackType
from typing import Self

from ._errors import TunnelError
from ._settings import Settings
from ._transport import logger
from ._tunnel import CHUNK_BYTES, Tunnel

MAX_CONNECTIONS = 256
ACCEPT_RETRY_SECONDS = 0.1


class LocalPort:
    """Forwards connections on a background thread until it is closed. Create one with `Warren.forward`.

    The port needs no authentication, so every process on this host can use it.
    """

    def __init__(self, settings: Settings, resource: str, port: int, timeout: float) -> None:
        if not re.fullmatch(r"[\w.-]+(/[\w.-]+){1,2}", resource, re.ASCII):
            raise ValueError("`resource` must be GROUP/RESOURCE or CUSTOMER/GROUP/RESOURCE")
        self._settings, self._resource, self._timeout = settings, resource, timeout
        self.host = "127.0.0.1"
        self._listener = socket.create_server((self.host, port))
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self.last_error: TunnelError | None = None
        """Why the most recent failed connection was reset."""
        self._loop, self._stop = asyncio.new_event_loop(), asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="warren-local-port", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Closes the port and resets its open connections."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        self.close()
        # A client library reports only that its connection was reset.
        if error and self.last_error:
            error.add_note(f"Warren: {self.last_error}")

    def _run(self) -> None:
        # The runner cancels the remaining tasks when it closes.
        with self._listener, asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            accepting = self._loop.create_task(self._accept())
            runner.run(self._stop.wait())
            accepting.cancel()

    async def _accept(self) -> None:
        permits = asyncio.Semaphore(MAX_CONNECTIONS)
        async with asyncio.TaskGroup() as connections:
            while await permits.acquire():
                try:
                    client, _ = await self._loop.sock_accept(self._listener)
                except OSError as error:
                    logger.warning("accept failed, retrying: %s", error)
                    permits.release()
                    await asyncio.sleep(ACCEPT_RETRY_SECONDS)
                else:
                    connections.create_task(self._serve(client)).add_done_callback(lambda _: permits.release())

    async def _serve(self, client: socket.socket) -> None:
        with client, contextlib.ExitStack() as on_failure:
            # A reset keeps the client from mistaking a failure for the end of the data.
            on_failure.callback(reset_on_close, client)
            try:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                async with asyncio.timeout(self._timeout):
                    tunnel = await Tunnel.open(self._settings, self._resource)
                on_failure.callback(tunnel.abort)
                async with asyncio.TaskGroup() as directions:
                    directions.create_task(self._upload(client, tunnel))
                    directions.create_task(self._download(client, tunnel))
                await tunnel.close()
                on_failure.pop_all()
            except* Exception as errors:
                cause = errors.exceptions[0]
                detail = "timed out" if isinstance(cause, TimeoutError) else cause
                message = f"connection to `{self._resource}` failed: {detail}"
                self.last_error = TunnelError(message, cause.reason if isinstance(cause, TunnelError) else "")
                logger.warning("%s", message)

    async def _upload(self, client: socket.socket, tunnel: Tunnel) -> None:
        while data := await self._loop.sock_recv(client, CHUNK_BYTES):
            await tunnel.write(data)
            # Neither call yields while its socket is ready.
            await asyncio.sleep(0)
        await tunnel.write_eof()

    async def _download(self, client: socket.socket, tunnel: Tunnel) -> None:
        while data := await tunnel.read():
            await self._loop.sock_sendall(client, data)
        # The client may already be gone, which loses no data.
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_WR)


def reset_on_close(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
