"""What a program does with py-consul or python-consul, unmodified. Ends with an error when anything is not as with Consul."""

import inspect
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import consul
from consul import Check

HERE = sys.argv[1]
PORT = 8081


class Page(BaseHTTPRequestHandler):
    code = 200

    def do_GET(self):
        self.send_response(Page.code)
        self.end_headers()

    def log_message(self, *_):
        pass


def until(what, condition):
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end, what
        time.sleep(0.02)


server = HTTPServer((HERE, PORT), Page)
threading.Thread(target=server.serve_forever, daemon=True).start()
client = consul.Consul()
agent, health, catalog = client.agent, client.health, client.catalog

assert agent.self()["Config"]["Datacenter"] == "overlay"
name = agent.self()["Config"]["NodeName"]
assert name in [node["Name"] for node in agent.members()]
assert client.status.leader() and client.status.peers() and catalog.datacenters() == ["overlay"]
assert name in [node["Node"] for node in catalog.nodes()[1]]


def passing(service):
    return [entry["Service"]["ID"] for entry in health.service(service, passing=True)[1]]


# Older libraries know no metadata.
meta = {"meta": {"k": "v"}} if "meta" in inspect.signature(agent.service.register).parameters else {}

# One instance with each kind of check.
url = f"http://{HERE}:{PORT}/"
# A run times out after its interval, which a busy machine can exceed.
http = dict(Check.http(url, "1s", timeout="10s", deregister="90m"), FailuresBeforeCritical=100)
tcp = dict(Check.tcp(HERE, PORT, "200ms"), FailuresBeforeCritical=100)
assert agent.service.register("shop", "shop-http", port=PORT, tags=["a", "b"], check=http, **meta)
assert agent.service.register("shop", "shop-tcp", port=PORT, address=HERE, check=tcp)
assert agent.service.register("shop", "shop-ttl", port=PORT, check=Check.ttl("10m"))
until("two that run by themselves", lambda: passing("shop") == ["shop-http", "shop-tcp"])

# Told: passing, warning, critical.
check = "service:shop-ttl"
assert agent.check.ttl_pass(check, "fine") and "shop-ttl" in passing("shop")
assert agent.checks()[check]["Output"] == "fine" and agent.checks()[check]["Status"] == "passing"
assert agent.check.ttl_warn(check) and "shop-ttl" not in passing("shop")
assert agent.check.ttl_fail(check) and check in [it["CheckID"] for it in health.state("critical")[1]]
assert agent.check.ttl_pass(check)
assert not agent.check.ttl_pass("nobody")

# Only who is asked for.
assert [it["ServiceID"] for it in catalog.service("shop", tag="a")[1]] == ["shop-http"]
assert sorted(catalog.services()[1]["shop"]) == ["a", "b"]
assert len(health.checks("shop")[1]) == 3 and len(health.node(name)[1]) >= 4
assert catalog.node(name)[1]["Services"]["shop-http"]["Meta"] == meta.get("meta", {})
assert health.service("nobody")[1] == []

# Maintenance of one instance. That of the host is refused over loopback.
assert agent.service.maintenance("shop-tcp", True, "repair") and "shop-tcp" not in passing("shop")
assert agent.service.maintenance("shop-tcp", False) and "shop-tcp" in passing("shop")
try:
    agent.maintenance(True, "repair")
    sys.exit("the host was put in maintenance over loopback")
except consul.ACLPermissionDenied as refusal:
    assert "http.sock" in str(refusal) and len(passing("shop")) == 3

# A check of its own for an instance.
assert agent.check.register("extra", Check.ttl("10m"), service_id="shop-tcp") and "shop-tcp" not in passing("shop")
# Registered again, the instance keeps it.
assert agent.service.register("shop", "shop-tcp", port=PORT, address=HERE, check=tcp)
assert "extra" in agent.checks() and "shop-tcp" not in passing("shop")
assert agent.check.deregister("extra") and "shop-tcp" in passing("shop")

# The watch: nothing comes until something changes.
index, before = health.service("shop")
found = []
watcher = threading.Thread(target=lambda: found.append(consul.Consul().health.service("shop", index=index, wait="120s")))
watcher.start()
watcher.join(0.5)
assert watcher.is_alive(), "it answered without a change"
# This is a warning, which counts at once.
Page.code = 429
watcher.join(60)
assert found and int(found[0][0]) > int(index), "it did not answer after a change"

# Keys and values: none, and no error.
assert client.kv.get("any/key")[1] is None

for number in ["shop-http", "shop-tcp", "shop-ttl"]:
    assert agent.service.deregister(number)
assert not agent.service.deregister("shop-ttl")
assert "shop" not in catalog.services()[1]
print("all is as with Consul")
