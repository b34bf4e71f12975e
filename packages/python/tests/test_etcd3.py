"""A member of the package, reached by a client of etcd, which `packages/test python` installs."""

import etcd3


def test_a_real_client_puts_and_gets(kelson):
    with etcd3.client(host=kelson.host, port=kelson.port) as client:
        client.put("a", "1")
        assert client.get("a")[0] == b"1"


def test_a_contended_lock_times_out(kelson):
    with etcd3.client(host=kelson.host, port=kelson.port) as client, client.lock("a"):
        assert not client.lock("a").acquire(timeout=1)
