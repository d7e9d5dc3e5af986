"""What a program does with py-eureka-client, unmodified: it registers, renews, finds others, and leaves."""

import asyncio
import json
import logging
import sys
import urllib.request

import py_eureka_client.eureka_client as eureka

HERE = sys.argv[1]
# Far longer than a stall on a busy machine.
LEASE_S = 15


class Complaints(logging.Handler):
    said = []

    def emit(self, record):
        Complaints.said.append(record.getMessage())


def ids(what):
    with urllib.request.urlopen("http://127.0.0.1:8500/v1/health/service/" + what) as answer:
        return [entry["Service"]["ID"] for entry in json.load(answer)]


async def until(what, condition):
    for _ in range(3000):
        if condition():
            return
        await asyncio.sleep(0.02)
    raise AssertionError(what)


async def end_heartbeats(client):
    """The library keeps sending them while it leaves. One that comes just after would register it again."""
    ended = []

    async def wait_for_ever():
        ended.append(True)
        await asyncio.Event().wait()

    client.send_heartbeat = wait_for_ever
    await until("its heartbeats end", lambda: ended)


async def main():
    logging.getLogger().addHandler(Complaints(logging.WARNING))
    client = await eureka.init_async(eureka_server="http://127.0.0.1:8500/eureka", app_name="pets", instance_ip=HERE,
                                     instance_host=HERE, instance_port=8080, renewal_interval_in_secs=1,
                                     duration_in_secs=LEASE_S)

    def known():
        return [one.instanceId for app in client.applications.applications if app.name == "PETS" for one in app.instances]

    await until("it finds itself", lambda: len(known()) == 1)
    body = json.dumps({"Name": "pets", "ID": "other", "Port": 1}).encode()
    register = "http://127.0.0.1:8500/v1/agent/service/register"
    urllib.request.urlopen(urllib.request.Request(register, body, method="PUT"))
    await until("it finds another", lambda: len(known()) == 2)
    remove = "http://127.0.0.1:8500/v1/agent/service/deregister/other"
    urllib.request.urlopen(urllib.request.Request(remove, method="PUT"))
    await until("it loses the other", lambda: len(known()) == 1)
    # Longer than its lease: it lives by its heartbeats.
    await asyncio.sleep(LEASE_S + 2)
    assert len(ids("pets?passing")) == 1
    await end_heartbeats(client)
    await eureka.stop_async()
    assert ids("pets") == []
    assert not Complaints.said, Complaints.said
    print("all is as with Eureka")


asyncio.run(main())
