"""Serves a WSGI application with the standard library alone: serve.py MODULE PORT [CERTIFICATE KEY]."""

import importlib
import ssl
import sys
from socketserver import TCPServer, ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server


class Server(ThreadingMixIn, WSGIServer):
    def server_bind(self) -> None:
        # The base class would look its own name up.
        TCPServer.server_bind(self)
        self.server_name = "server"
        self.server_port = self.socket.getsockname()[1]
        self.setup_environ()


def main(module: str, port: str, certificate: str | None = None, key: str | None = None) -> None:
    server = make_server("", int(port), importlib.import_module(module).application, Server)
    if certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
