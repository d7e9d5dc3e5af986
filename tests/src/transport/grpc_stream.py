"""Both ends of a gRPC stream that runs as fast as it can, with gRPC's default settings.

Usage: grpc_stream.py serve PORT...
       grpc_stream.py upload|download ADDRESS    prints the bytes per second
"""

import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc

MESSAGE = bytes(256 * 1024)
STREAM_SECONDS = 3
TIMEOUT_SECONDS = 60


def produce() -> Iterator[bytes]:
    deadline = time.monotonic() + STREAM_SECONDS
    while time.monotonic() < deadline:
        yield MESSAGE


def count_bytes(messages: Iterator[bytes]) -> int:
    return sum(len(message) for message in messages)


def serve(ports: list[str]) -> None:
    methods = {
        "Upload": grpc.stream_unary_rpc_method_handler(lambda messages, _context: b"%d" % count_bytes(messages)),
        "Download": grpc.unary_stream_rpc_method_handler(lambda _request, _context: produce()),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Bulk", methods)])
    for port in ports:
        server.add_insecure_port(f"0.0.0.0:{port}")

    server.start()
    server.wait_for_termination()


def measure(direction: str, address: str) -> float:
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        # An empty call opens the connections of all legs.
        upload = channel.stream_unary("/Bulk/Upload")
        upload(iter([]), timeout=TIMEOUT_SECONDS, wait_for_ready=True)

        started = time.monotonic()
        if direction == "upload":
            total = int(upload(produce(), timeout=TIMEOUT_SECONDS))
        else:
            total = count_bytes(channel.unary_stream("/Bulk/Download")(b"", timeout=TIMEOUT_SECONDS))
        return total / (time.monotonic() - started)


if sys.argv[1] == "serve":
    serve(sys.argv[2:])
else:
    print(measure(sys.argv[1], sys.argv[2]))
