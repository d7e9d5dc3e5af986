"""gRPC's own client with many streams, quiet streams and statuses."""

import time
import unittest
from collections.abc import Iterator
from queue import Queue

import grpc

import lab

# Longer than a site's default `timeout`, and than its patience with a client that does not read.
PAUSE_SECONDS = 70
# Streams outlast every other wait, so their end cannot make room for a blocked call.
STREAM_TIMEOUT_SECONDS = PAUSE_SECONDS + 2 * lab.MAX_WAIT_SECONDS
# More than the windows and buffers on the way can hold.
DOWNLOAD_MIB = 30


def open_channel(service: str) -> grpc.Channel:
    """Opens a channel with a connection of its own."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    if lab.WAY == "site":
        return grpc.secure_channel(lab.authority(service), grpc.ssl_channel_credentials(), options)

    # gRPC takes 443 for the default port, even without TLS.
    authority = lab.authority(service)
    return grpc.insecure_channel(authority if ":" in authority else f"{authority}:80", options)


def echo(channel: grpc.Channel, message: bytes) -> bytes:
    return channel.unary_unary("/Store/Echo")(message, timeout=lab.MAX_WAIT_SECONDS)


def open_stream(channel: grpc.Channel, method: str, argument: int | str) -> Iterator[bytes]:
    return channel.unary_stream(f"/Store/{method}")(str(argument).encode(), timeout=STREAM_TIMEOUT_SECONDS)


class Chat:
    """A two-way stream, on which the server repeats each message."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.outbox: Queue[bytes] = Queue()
        call = channel.stream_stream("/Store/Chat")
        self.responses = call(iter(self.outbox.get, None), timeout=STREAM_TIMEOUT_SECONDS)

    def say(self, message: bytes) -> bytes:
        self.outbox.put(message)
        return next(self.responses)


class ManyStreams(unittest.TestCase):
    def assert_call_passes_beside(self, watches: list[Iterator[bytes]], channel: grpc.Channel) -> None:
        # The first call ends the check early if some watches are blocked.
        self.assertEqual(echo(channel, b"before"), b"before")
        for watch in watches:
            self.assertEqual(next(watch), b"event")
        self.assertEqual(echo(channel, b"after"), b"after")

    def test_150_watches_leave_room_on_their_channel(self) -> None:
        channel = self.enterContext(open_channel("store"))
        echo(channel, b"connect")
        watches = [open_stream(channel, "Watch", 0) for _ in range(150)]

        self.assert_call_passes_beside(watches, channel)

    def test_servers_limit_of_10_streams_counts_for_each_channel(self) -> None:
        watches = []
        for _ in range(3):
            channel = self.enterContext(open_channel("narrow"))
            watches += [open_stream(channel, "Watch", 0) for _ in range(5)]

        self.assert_call_passes_beside(watches, self.enterContext(open_channel("narrow")))


class Pauses(unittest.TestCase):
    """All these streams wait through one pause."""

    @classmethod
    def setUpClass(cls) -> None:
        quiet_channel = cls.enterClassContext(open_channel("store"))
        cls.quiet_watch = open_stream(quiet_channel, "Watch", PAUSE_SECONDS)
        cls.quiet_chat = Chat(quiet_channel)

        stalled_channel = cls.enterClassContext(open_channel("store"))
        cls.chat_beside_download = Chat(stalled_channel)
        cls.chat_beside_download.say(b"hello")
        cls.download = open_stream(stalled_channel, "Download", DOWNLOAD_MIB)

        time.sleep(PAUSE_SECONDS)

    def test_late_first_message_of_the_server_arrives(self) -> None:
        self.assertEqual(next(self.quiet_watch), b"event")

    def test_late_first_message_of_the_client_arrives(self) -> None:
        self.assertEqual(self.quiet_chat.say(b"hello"), b"hello")

    def test_stream_beside_an_unread_download_goes_on(self) -> None:
        self.assertEqual(self.chat_beside_download.say(b"again"), b"again")

    @lab.except_site
    def test_unread_download_goes_on(self) -> None:
        self.assertEqual(sum(len(message) for message in self.download), DOWNLOAD_MIB * lab.MIB)


class Statuses(unittest.TestCase):
    def test_error_keeps_its_code_message_and_metadata(self) -> None:
        channel = self.enterContext(open_channel("store"))

        for method in ["Fail", "FailLater"]:
            for code in ["NOT_FOUND", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "UNAVAILABLE"]:
                with self.subTest(method=method, code=code):
                    with self.assertRaises(grpc.RpcError) as raised:
                        list(open_stream(channel, method, code))

                    self.assertEqual(raised.exception.code().name, code)
                    self.assertEqual(raised.exception.details(), "100% naïve")
                    self.assertIn(("cause-bin", b"\0\xff"), raised.exception.trailing_metadata())

    def test_call_beyond_its_deadline_gets_deadline_exceeded(self) -> None:
        with open_channel("store") as channel, self.assertRaises(grpc.RpcError) as raised:
            next(channel.unary_stream("/Store/Watch")(b"3600", timeout=1))

        self.assertEqual(raised.exception.code(), grpc.StatusCode.DEADLINE_EXCEEDED)
