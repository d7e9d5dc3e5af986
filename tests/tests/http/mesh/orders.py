"""gRPC servers (`serve PORT...`) and their client (`ADDRESS:PORT`), with plain bytes as messages."""
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc


def serve(port):
    unary = grpc.unary_unary_rpc_method_handler
    methods = {
        "Who": unary(lambda _, call: f"{port} {call.peer().rsplit(':', 1)[0]}".encode()),
        "Echo": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
        "Find": unary(lambda _, call: call.abort(grpc.StatusCode.NOT_FOUND, "no such order")),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Orders", methods)])
    server.add_insecure_port(f"0.0.0.0:{port}")
    server.start()
    return server


if sys.argv[1] == "serve":
    servers = [serve(port) for port in sys.argv[2:]]
    servers[0].wait_for_termination()

channel = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)])
who = channel.unary_unary("/Orders/Who")
print(*sorted({word for _ in range(40) for word in who(b"", timeout=30).decode().split()}))
# Each message is sent only after the answer to the one before.
outbox, heard = queue.Queue(), []
answers = channel.stream_stream("/Orders/Echo")(iter(outbox.get, None), timeout=30)
for word in (b"one", b"two"):
    outbox.put(word)
    heard.append(next(answers).decode())
outbox.put(None)
assert list(answers) == [] and answers.code() == grpc.StatusCode.OK
print(*heard)
try:
    channel.unary_unary("/Orders/Find")(b"", timeout=30)
except grpc.RpcError as error:
    print(error.code().name, error.details())
