"""A standalone server whose `clusterName` is changed keeps serving its data."""

import pulsar


def test_namespaces_follow_a_new_cluster_name(configured):
    server = configured()
    assert server.call("PUT", "/admin/v2/tenants/a", {"allowedClusters": ["standalone"]})[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/a/n")[0] == 204
    for name in ["east", "standalone"]:
        client = pulsar.Client(server.url)
        client.subscribe("a/n/t", "s").close()
        client.create_producer("a/n/t").send(name.encode())
        client.close()
        server.stop()
        server.settings["clusterName"] = name
        server.start()
        assert server.get("/admin/v2/namespaces/a/n/replication") == [name]
        assert server.call("PUT", f"/admin/v2/namespaces/a/{name}")[0] == 204
    client = pulsar.Client(server.url)
    consumer = client.subscribe("a/n/t", "s")
    assert [consumer.receive(20_000).data() for _ in range(2)] == [b"east", b"standalone"]
    client.close()
