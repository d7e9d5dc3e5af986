"""Stands in front of Pebble, and refuses one request for each file named fault-STEP-STATUS. It deletes the file."""

import base64, glob, http.client, http.server, json, os, ssl

STEPS = {
    "dir": "directory", "nonce-plz": "nonce", "sign-me-up": "account", "order-plz": "order", "authZ": "authorization",
    "chalZ": "challenge", "my-order": "poll", "finalize-order": "finalize", "certZ": "download",
}


class Front(http.server.BaseHTTPRequestHandler):
    def relay(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        step = STEPS.get(self.path.split("/")[1])
        if body and b"deactivated" in base64.urlsafe_b64decode(json.loads(body)["payload"] + "=="):
            step = "deactivation"
        if self.refuse(step):
            return

        pebble = http.client.HTTPSConnection("127.0.0.1", 14000, context=ssl._create_unverified_context())
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        print("passed", step, response.status, flush=True)
        if not (step == "finalize" and self.refuse("finalized")):
            self.answer(response.status, response.getheaders(), response.read())

    def refuse(self, step):
        for fault in glob.glob(f"fault-{step}-*"):
            os.remove(fault)
            delay = "3600" if fault.endswith("-long") else "1"
            problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "try later"}
            self.answer(int(fault.split("-")[2]), [("retry-after", delay)], json.dumps(problem).encode())
            return True

    def answer(self, status, headers, body):
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("content-length", len(body))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = relay


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("pebble.crt", "pebble.key")
server = http.server.socketserver.TCPServer(("", 14001), Front)
server.socket = context.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
