"""The internet: two DNS servers, and a web server at every address of 198.18.0.0/15 and 2001:db8:f::/48.

A name below `example` is an alias whose target has a new address in each answer, for one second. `10-0-0-1.at.api.example` has
the address that it spells. `fail.api.example` gets SERVFAIL, and `slow.api.example` its answer after two seconds. Every question is
printed.
"""

import http.server
import ipaddress
import itertools
import socket
import struct
import threading

A, CNAME, AAAA = 1, 5, 28
TARGET = b"\x04edge\x03cdn\x07example\x00"
numbers = itertools.count(256)


def record(owner, kind, data):
    return owner + struct.pack("!HHIH", kind, 1, 1, len(data)) + data


def answer(query):
    labels, at = [], 12
    while query[at]:
        labels.append(query[at + 1 : at + 1 + query[at]].decode().lower())
        at += 1 + query[at]
    name, (kind,) = ".".join(labels), struct.unpack_from("!H", query, at + 1)
    print("asked for", name, flush=True)

    if name.startswith("fail."):
        return query[:2] + struct.pack("!HHHHH", 0x8182, 1, 0, 0, 0) + query[12 : at + 5]

    exists = name.endswith(".example") and not name.endswith(".lan.example") and not name.startswith("_")
    records = []
    if exists and name.endswith(".at.api.example"):
        records = [record(b"\xc0\x0c", A, socket.inet_aton(labels[0].replace("-", ".")))] if kind == A else []
    elif exists and kind in (A, AAAA):
        address = ipaddress.ip_address("198.18.0.0" if kind == A else "2001:db8:f::") + next(numbers)
        records = [record(b"\xc0\x0c", CNAME, TARGET), record(TARGET, kind, address.packed)]
    header = query[:2] + struct.pack("!HHHHH", 0x8180 if exists else 0x8183, 1, len(records), 0, 0)
    return header + query[12 : at + 5] + b"".join(records)


def serve_names(address):
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((address, 53))
    while True:
        query, client = server.recvfrom(4096)
        if query[12:17].lower() == b"\x04slow":
            threading.Timer(2, server.sendto, (answer(query), client)).start()
        else:
            server.sendto(answer(query), client)


class Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6
    request_queue_size = 1024

    def server_bind(self):
        # IP_FREEBIND lets it answer from IPv6 addresses that only a route makes its own.
        self.socket.setsockopt(socket.SOL_IP, 15, 1)
        self.socket.bind(self.server_address)


for address in ("198.18.0.53", "198.18.0.54"):
    threading.Thread(target=serve_names, args=(address,), daemon=True).start()
threading.Thread(target=Server(("::", 22), http.server.SimpleHTTPRequestHandler).serve_forever, daemon=True).start()
Server(("::", 80), http.server.SimpleHTTPRequestHandler).serve_forever()
