"""Relays one hand-over, frame by frame, and acts at one message: relay.py SOCKET ACTION MESSAGE:NUMBER

kill, hang     the successor is killed or halted, and the message is passed on
garble, cut    one bit of the message is changed, or the connection ends in its middle
newer          the successor speaks only versions of the far future
pod            like kill, and the successor claims to be in a Kubernetes pod
record=DIR     every frame is also written to a file
"""
import collections, hashlib, json, os, select, signal, socket, struct, sys

path, action, step = sys.argv[1:]
os.rename(path, path + ".real")
try:
    door = socket.socket(socket.AF_UNIX)
    door.bind(path)
    door.listen()
    print("listening", flush=True)
    door.settimeout(60)
    new = door.accept()[0]
finally:
    os.rename(path + ".real", path)
successor = struct.unpack("3i", new.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
old = socket.socket(socket.AF_UNIX)
old.connect(path)
seen: collections.Counter[str] = collections.Counter()


def frame(kind: int, descriptors: int, payload: bytes) -> bytes:
    start = struct.pack(">BBI", kind, descriptors, len(payload))
    return start + hashlib.blake2s(start + payload).digest()[:8] + payload


def relay(source: socket.socket, target: socket.socket) -> bool:
    """Passes one frame on. Returns whether the connection goes on."""
    head, descriptors, _, _ = socket.recv_fds(source, 14, 64)
    if len(head) < 14:
        return False
    kind, count, length = struct.unpack(">BBI", head[:6])
    payload = source.recv(length, socket.MSG_WAITALL)
    message = json.loads(payload) if kind == 1 else f"flows{kind}"
    name = message if isinstance(message, str) else next(iter(message))
    seen[name] += 1
    data, does = head + payload, action if f"{name}:{seen[name]}" == step else ""
    if action.startswith("record="):
        with open(f"{action[7:]}/{seen.total():02}-{name}", "wb") as file:
            file.write(payload)
    if action == "pod" and name == "hello":
        data = frame(kind, count, json.dumps({name: {**message[name], "pod": "b"}}).encode())
    elif does in ("kill", "pod", "hang"):
        os.kill(successor, signal.SIGSTOP if does == "hang" else signal.SIGKILL)
    elif does == "garble":
        data = data[:-1] + bytes([data[-1] ^ 4])
    elif does == "cut":
        data = data[: 14 + length // 2]
    elif does == "newer":
        message[name].update({"versions": [900, 901]})
        data = frame(kind, count, json.dumps(message).encode())
    if name == "failed" and source is old and action == "hang":
        # The predecessor would now kill the successor, but knows only this process.
        os.kill(successor, signal.SIGKILL)
        return False
    sent = socket.send_fds(target, [data], descriptors)
    target.sendall(data[sent:]) if sent < len(data) else None
    for descriptor in descriptors:
        os.close(descriptor)
    return does != "cut"


try:
    while all(relay(one, old if one is new else new) for one in select.select([new, old], [], [])[0]):
        pass
except ConnectionError:
    pass
