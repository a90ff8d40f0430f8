"""Rates over a real HTTP connection. The other tests of rates are scripts on the simulation."""

import http.client
import json

from hulse import until

NAMESPACES = "/admin/v2/namespaces/public/"


def create(server, namespace, policy, limit):
    assert server.call("PUT", NAMESPACES + namespace)[0] == 204
    assert server.call("POST", f"{NAMESPACES}{namespace}/{policy}", limit)[0] == 204


def test_a_request_that_waits_for_its_rate_ends_with_its_client(server):
    create(server, "slow", "publishRate", {"publishThrottlingRateInMsg": 1})
    topic = "/persistent/public/slow/t"
    assert server.call("PUT", "/admin/v2" + topic)[0] == 204
    publishers = lambda: server.get(f"/admin/v2{topic}/stats")["publishers"]
    connection = http.client.HTTPConnection("127.0.0.1", server.web_port)
    connection.request("POST", "/topics" + topic, json.dumps({"messages": [{"payload": "x"}] * 1000}), {"Content-Type": "application/json"})
    until(publishers, what="its producer")
    connection.close()
    until(lambda: not publishers(), what="its end")
