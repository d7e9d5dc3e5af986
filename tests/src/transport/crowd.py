"""A crowd of clients of web.py, which hold on to the lab's proxy until they are killed.

idle        connections that stay open after one request for an unknown name
websocket   silent WebSockets
unfinished  POSTs over HTTP/2 whose bodies never come
upload      POSTs over HTTP/2 that send all that the windows allow, to a server that does not read
download    GETs over HTTP/2 that never open their windows

It prints "gathered" once all have arrived. It prints "lost" for each request or connection that
the proxy ends, and replaces that after a pause.
"""

import argparse
import asyncio
import contextlib
import resource
import struct

RETRY_SECONDS = 0.2
# The crowd arrives slowly enough for the listeners' queues and the server to keep up.
ARRIVALS_PER_SECOND = 1000
SETTLE_SECONDS = 3

HTTP1_REQUESTS = {
    "idle": b"GET / HTTP/1.1\r\nHost: unknown.test\r\n\r\n",
    "websocket": b"GET /websocket HTTP/1.1\r\nHost: web.test\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
}

# RFC 9113
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
WINDOW_UPDATE = 8
ACK = 1
END_STREAM = 1
END_HEADERS = 4
SETTINGS_INITIAL_WINDOW_SIZE = 4
DEFAULT_WINDOW_BYTES = 65_535
MAX_FRAME_BYTES = 16_384


class Http2Client:
    """Keeps a number of requests open on one connection."""

    def __init__(self, behaviour: str, writer: asyncio.StreamWriter) -> None:
        self.behaviour = behaviour
        self.writer = writer
        self.next_stream = 1
        self.connection_window = DEFAULT_WINDOW_BYTES
        self.initial_window = DEFAULT_WINDOW_BYTES
        # The bytes that each open stream has sent, less those that the proxy has granted again.
        self.in_flight: dict[int, int] = {}

    async def run(self, reader: asyncio.StreamReader, requests: int) -> None:
        self.writer.write(PREFACE)
        self.send(SETTINGS, 0, 0, b"")
        for _ in range(requests):
            self.open_stream()

        while True:
            length, kind, flags, stream = struct.unpack(">3sBBI", await reader.readexactly(9))
            self.handle_frame(kind, flags, stream, await reader.readexactly(int.from_bytes(length)))
            if self.behaviour == "upload":
                await self.fill_windows()

    def open_stream(self) -> None:
        fields = {":method": "GET", ":scheme": "http", ":authority": "web.test", ":path": f"/{self.behaviour}"}
        flags = END_HEADERS
        if self.behaviour == "download":
            flags |= END_STREAM
        else:
            fields |= {":method": "POST", "content-length": str(1 << 30)}

        block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())
        self.send(HEADERS, flags, self.next_stream, block.encode())
        self.in_flight[self.next_stream] = 0
        self.next_stream += 2

    def handle_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            self.initial_window = settings.get(SETTINGS_INITIAL_WINDOW_SIZE, self.initial_window)
            self.send(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self.send(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE and stream == 0:
            self.connection_window += int.from_bytes(payload)
        elif stream not in self.in_flight:
            return
        elif kind == WINDOW_UPDATE:
            self.in_flight[stream] -= int.from_bytes(payload)
        elif kind == RST_STREAM or flags & END_STREAM:
            print("lost", flush=True)
            del self.in_flight[stream]
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self.open_stream)

    async def fill_windows(self) -> None:
        while self.in_flight:
            stream = min(self.in_flight, key=self.in_flight.__getitem__)
            length = min(MAX_FRAME_BYTES, self.connection_window, self.initial_window - self.in_flight[stream])
            if length <= 0:
                return

            self.send(DATA, 0, stream, bytes(length))
            self.connection_window -= length
            self.in_flight[stream] += length
            await self.writer.drain()

    def send(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if not self.writer.is_closing():
            self.writer.write(struct.pack(">3sBBI", len(payload).to_bytes(3), kind, flags, stream) + payload)


async def hold_connection(options: argparse.Namespace, source: str) -> None:
    reader, writer = await asyncio.open_connection(options.target, 80, local_addr=(source, 0))
    with contextlib.closing(writer):
        if options.behaviour in HTTP1_REQUESTS:
            writer.write(HTTP1_REQUESTS[options.behaviour])
            await reader.read()
        else:
            await Http2Client(options.behaviour, writer).run(reader, options.requests)


async def keep_coming_back(options: argparse.Namespace, source: str) -> None:
    while True:
        with contextlib.suppress(OSError, EOFError):
            await hold_connection(options, source)
        print("lost", flush=True)
        await asyncio.sleep(RETRY_SECONDS)


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("behaviour", choices=[*HTTP1_REQUESTS, "unfinished", "upload", "download"])
    parser.add_argument("--target", required=True)
    parser.add_argument("--sources", nargs="+", required=True)
    parser.add_argument("--connections", type=int, required=True, help="from each source")
    parser.add_argument("--requests", type=int, required=True, help="on each connection")
    options = parser.parse_args()

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    async with asyncio.TaskGroup() as tasks:
        for source in options.sources * options.connections:
            tasks.create_task(keep_coming_back(options, source))
            await asyncio.sleep(options.requests / ARRIVALS_PER_SECOND)

        await asyncio.sleep(SETTLE_SECONDS)
        print("gathered", flush=True)


asyncio.run(main())
