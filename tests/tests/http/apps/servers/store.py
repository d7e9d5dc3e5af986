"""A gRPC server with plain bytes as messages."""

import argparse
import asyncio
from collections.abc import AsyncIterator

import grpc
from grpc.aio import ServicerContext


async def echo(request: bytes, _context: ServicerContext) -> bytes:
    return request


async def chat(requests: AsyncIterator[bytes], _context: ServicerContext) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


async def watch(request: bytes, _context: ServicerContext) -> AsyncIterator[bytes]:
    """Sends its headers and one event after the requested number of seconds, and stays open."""
    await asyncio.sleep(int(request))
    yield b"event"
    await asyncio.Event().wait()


async def download(request: bytes, _context: ServicerContext) -> AsyncIterator[bytes]:
    """Sends the requested number of messages, of 1 MiB each."""
    for _ in range(int(request)):
        yield bytes(1 << 20)


async def fail(request: bytes, context: ServicerContext) -> None:
    """Ends with the requested status, in a response that has only trailers."""
    await context.abort(grpc.StatusCode[request.decode()], "100% naïve", (("cause-bin", b"\0\xff"),))


async def fail_later(request: bytes, context: ServicerContext) -> AsyncIterator[bytes]:
    yield b"event"
    await fail(request, context)


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--max-streams", type=int, default=1000, help="concurrent streams of a connection")
    arguments = parser.parse_args()

    methods = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
        "Chat": grpc.stream_stream_rpc_method_handler(chat),
        "Watch": grpc.unary_stream_rpc_method_handler(watch),
        "Download": grpc.unary_stream_rpc_method_handler(download),
        "Fail": grpc.unary_stream_rpc_method_handler(fail),
        "FailLater": grpc.unary_stream_rpc_method_handler(fail_later),
    }
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("Store", methods)],
        options=[("grpc.max_concurrent_streams", arguments.max_streams)],
    )
    server.add_insecure_port(f"0.0.0.0:{arguments.port}")

    await server.start()
    await server.wait_for_termination()


asyncio.run(main())
