"""What a container tries: `scan ADDRESS...`, `first COUNT`, `hold`, `resolver NAME` or `ask NAME [TYPE CLASS [SERVER]]`."""

import concurrent.futures
import os
import socket
import struct
import sys
import time


def is_open(target, patience=1):
    try:
        socket.create_connection(target, patience).close()
        return True
    except OSError:
        return False


def scan(*addresses):
    """Prints the ports that accept a connection."""
    targets = [(address, port) for address in addresses for port in (22, 80, 6379, 8080, 9000)]
    for target, found in zip(targets, concurrent.futures.ThreadPoolExecutor(len(targets)).map(is_open, targets)):
        if found:
            print(*target)


def first(count):
    """Prints how many connections, each to a new name and address, needed a second SYN or failed."""
    late = 0
    for number in range(int(count)):
        family = (socket.AF_INET, socket.AF_INET6)[number % 2]
        address = socket.getaddrinfo(f"n{number}.api.example", 80, family, socket.SOCK_STREAM)[0][4]
        with socket.socket(family) as connection:
            connection.settimeout(5)
            failed = connection.connect_ex(address)
            # The field tcpi_total_retrans.
            late += bool(failed or struct.unpack_from("I", connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 104), 100)[0])
    print(late)


def hold():
    """Opens a connection, and uses it only when /tmp/go exists."""
    connection = socket.create_connection(("held.api.example", 80))
    open("/tmp/held", "w").close()
    while not os.path.exists("/tmp/go"):
        time.sleep(0.1)
    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
    with open("/tmp/held", "wb") as file:
        file.write(connection.recv(12))


def query(name, kind=1, family=1):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    return struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, int(kind), int(family))


def ask(name, kind=1, family=1, server="127.0.0.11"):
    """Sends one query, and prints the response code and the number of records."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.settimeout(5)
        asker.sendto(query(name, kind, family), (server, 53))
        try:
            response = asker.recv(512)
            print(response[3] & 15, response[7])
        except TimeoutError:
            print("silence")


def resolver(name):
    """Asks another server, and every port that is bound in this namespace, such as that of Docker's own resolver."""
    ports = [int(line.split()[1].split(":")[1], 16) for line in open("/proc/net/udp").readlines()[1:]]
    local = [(source, ("127.0.0.11", port)) for source in ("", "127.0.0.12") for port in ports + [53]]
    for source, server in [("", ("198.18.0.54", 53))] + local:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
            asker.bind((source, 0))
            asker.settimeout(1)
            try:
                asker.sendto(query(name), server)
                if asker.recv(512)[7]:
                    print(*server)
            except OSError:
                pass


globals()[sys.argv[1]](*sys.argv[2:])
