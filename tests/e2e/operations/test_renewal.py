"""Certificates, CAs, token keys and passwords are replaced while servers with default settings run."""

import base64
import contextlib
import pathlib

import pytest
from hulse import BINARY, until
from reference import Keys, output, secured_brokers
from test_authentication import CLASSES, SECRET, token


def replace(file: pathlib.Path, content: bytes) -> None:
    file.with_suffix(".new").write_bytes(content)
    file.with_suffix(".new").rename(file)


def test_token_keys_and_passwords_follow_their_files(configured, tmp_path):
    key, users, old = tmp_path / "100%20.key", tmp_path / "users", f"Bearer {token('admin')}"
    key.write_bytes(SECRET)
    users.write_text("first:abNANd1rDfiNc\n")
    settings = {"authenticationEnabled": "true", "authenticationProviders": f"{CLASSES}Token,{CLASSES}Basic"}
    server = configured(tokenSecretKey=key, basicAuthConf=users, headers={"Authorization": old}, **settings)

    def admits(credentials):
        server.headers = {"Authorization": credentials}
        return server.call("GET", "/admin/v2/tenants")[0] == 200

    def warnings():
        assert admits(old)
        return server.log_text().count("changed token key files are unusable")

    server.announce("changed token key files are unusable")
    replace(key, b"short")
    until(lambda: warnings() == 1)
    key.unlink()
    until(lambda: warnings() == 2)

    replace(key, SECRET[::-1])
    replace(users, b"other:abNANd1rDfiNc\n")
    until(lambda: not admits(old))
    assert admits("Bearer " + output([BINARY, "tokens", "create", "-sk", key, "--subject", "admin"]).strip())
    first, other = ("Basic " + base64.b64encode(name + b":secret").decode() for name in (b"first", b"other"))
    assert (admits(first), admits(other)) == (False, True)


@pytest.mark.long
def test_running_bookies_and_brokers_change_to_another_ca(tmp_path):
    with secured_brokers(tmp_path) as reference:
        restarted, running, _ = reference.all
        reference.stop(restarted)
        # This overwrites the files of the servers. etcd reads its own at each handshake.
        Keys(reference.keys.folder).authority.sign("etcd")
        for server in reference.all:
            server.tls = reference.login().tls()
        until(restarted.start(wait=False).healthy, 60, "a broker that knows only the new CA to store a message")
        with contextlib.closing(reference.login().pulsar(running.url)) as client:
            client.create_producer("t").send(b"renewed")
