"""A gRPC server (`serve`) and its client (`ADDRESS NAME CA`), with plain bytes as messages."""
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

if sys.argv[1] == "serve":
    methods = {
        "Echo": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
        "Find": grpc.unary_unary_rpc_method_handler(lambda _, call: call.abort(grpc.StatusCode.NOT_FOUND, "no such order")),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Orders", methods)])
    server.add_insecure_port("0.0.0.0:50051")
    server.start()
    server.wait_for_termination()

address, name, ca = sys.argv[1:]
options = [("grpc.ssl_target_name_override", name), ("grpc.enable_http_proxy", 0)]
channel = grpc.secure_channel(f"{address}:443", grpc.ssl_channel_credentials(open(ca, "rb").read()), options)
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
