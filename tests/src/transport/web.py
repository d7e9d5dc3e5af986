"""A web server for thousands of connections. Usage: web.py PORT

/upload never reads its body, /download never ends, and /websocket switches protocols.
Any other request gets 200 once its body has arrived.
"""

import asyncio
import collections
import contextlib
import re
import resource
import socket
import sys

BLOCK = bytes(256 * 1024)
# More than the proxy has room for, and few enough for a limit of 20,000 open files.
MAX_STALLED = 19_000

stalled: collections.deque[asyncio.Event] = collections.deque()


async def respond(connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    received = b""
    while b"\r\n\r\n" not in received:
        received += await receive(connection, 4096)
    head, _, body = received.partition(b"\r\n\r\n")

    match head.split()[1]:
        case b"/upload":
            await stall()
        case b"/download":
            await loop.sock_sendall(connection, b"HTTP/1.1 200 OK\r\n\r\n")
            while True:
                await loop.sock_sendall(connection, BLOCK)
        case b"/websocket":
            await loop.sock_sendall(connection, b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        case _:
            length = re.search(rb"\ncontent-length: (\d+)", head.lower())
            remaining = int(length[1]) - len(body) if length else 0
            while remaining > 0:
                remaining -= len(await receive(connection, min(remaining, len(BLOCK))))
            await loop.sock_sendall(connection, b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


async def stall() -> None:
    """Holds a connection until there are too many. A server that does not read cannot see that its client has left."""
    dismissed = asyncio.Event()
    stalled.append(dismissed)
    if len(stalled) > MAX_STALLED:
        stalled.popleft().set()

    await dismissed.wait()
    raise EOFError


async def receive(connection: socket.socket, max_bytes: int) -> bytes:
    data = await asyncio.get_running_loop().sock_recv(connection, max_bytes)
    if not data:
        raise EOFError
    return data


async def serve(connection: socket.socket) -> None:
    with connection, contextlib.suppress(OSError, EOFError):
        while True:
            await respond(connection)


async def main() -> None:
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    listener = socket.create_server(("", int(sys.argv[1])), backlog=4096)
    listener.setblocking(False)
    async with asyncio.TaskGroup() as tasks:
        while True:
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            tasks.create_task(serve(connection))


asyncio.run(main())
