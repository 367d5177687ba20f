"""A TCP proxy that adds to the round trip, for kernels without netem. Usage: delay.py PORT UPSTREAM_PORT SECONDS"""
import asyncio
import contextlib
import selectors
import sys

port, upstream_port, delay = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
# Unlike epoll, select does not round its timeout up to a millisecond.
loop = asyncio.SelectorEventLoop(selectors.SelectSelector())


async def copy(reader, writer, seconds):
    with contextlib.suppress(OSError):
        while data := await reader.read(2**20):
            loop.call_later(seconds, writer.write, data)
    loop.call_later(seconds, writer.close)


async def serve(client_reader, client_writer):
    with contextlib.closing(client_writer), contextlib.suppress(OSError):
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", upstream_port)
        await asyncio.gather(copy(client_reader, server_writer, delay), copy(server_reader, client_writer, 0))


server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", port))
loop.run_forever()
