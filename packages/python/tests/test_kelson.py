"""Members of the package, reached as any HTTP client reaches them: no etcd client is needed to run this."""

import base64
import json
import os
import subprocess
import sys
import urllib.request

import conftest
import pytest

from kelson import Cluster, FaultError, StartError

pytest_plugins = ["pytester"]


def call(endpoint, path, **request):
    body = json.dumps(request).encode()
    with urllib.request.urlopen(f"{endpoint}/v3/{path}", body, timeout=30) as answer:
        return json.load(answer)


def base(text):
    return base64.b64encode(text.encode()).decode()


def test_a_member_keeps_what_is_put(kelson):
    call(kelson.endpoint, "kv/put", key=base("a"), value=base("1"))
    assert call(kelson.endpoint, "kv/range", key=base("a"))["kvs"][0]["value"] == base("1")
    assert kelson.endpoint == f"http://{kelson.host}:{kelson.port}"


def test_each_test_has_a_member_of_its_own(kelson):
    assert "kvs" not in call(kelson.endpoint, "kv/range", key=base("a"))


def test_members_of_a_cluster_agree(kelson_cluster):
    three = kelson_cluster(members=3)
    assert len(three.endpoints) == 3
    call(three.endpoints[0], "kv/put", key=base("a"), value=base("1"))
    for endpoint in three.endpoints:
        assert call(endpoint, "kv/range", key=base("a"))["kvs"][0]["value"] == base("1")


def test_a_cluster_bears_faults(kelson_cluster):
    three = kelson_cluster(members=3)
    leader = three.leader()
    one, other = (member for member in range(3) if member != leader)
    put = lambda member, value: call(three.endpoints[member], "kv/put", key=base("a"), value=base(value))
    get = lambda member: call(three.endpoints[member], "kv/range", key=base("a"))["kvs"][0]["value"]
    three.kill(leader)
    put(one, "without the leader")
    three.restart(leader)
    assert get(leader) == base("without the leader")
    three.partition([other], [one, leader])
    put(one, "without the other")
    three.heal()
    assert get(other) == base("without the other")
    three.pause(other)
    with pytest.raises(TimeoutError):
        urllib.request.urlopen(f"{three.endpoints[other]}/health", timeout=0.1)
    three.resume(other)
    assert get(other) == base("without the other")


def test_all_members_in_memory_come_back_with_their_data(kelson_cluster):
    three = kelson_cluster(members=3)
    call(three.endpoint, "kv/put", key=base("a"), value=base("1"))
    three.kill(0, 1, 2)
    with pytest.raises(FaultError, match="restart several at once"):
        three.restart(0)
    three.restart(0, 1, 2)
    assert call(three.endpoint, "kv/range", key=base("a"))["kvs"][0]["value"] == base("1")


def test_a_lease_ends_when_the_clock_says_so(kelson):
    lease = call(kelson.endpoint, "lease/grant", TTL=600)["ID"]
    call(kelson.endpoint, "kv/put", key=base("a"), value=base("1"), lease=lease)
    kelson.skew(0, seconds=3600)
    while "kvs" in call(kelson.endpoint, "kv/range", key=base("a")):
        pass


def test_flags_are_etcds(kelson_cluster):
    small = kelson_cluster(flags=["--max-request-bytes=100"])
    with pytest.raises(urllib.error.HTTPError) as error:
        call(small.endpoint, "kv/put", key=base("a"), value=base("1" * 10_000))
    assert "request is too large" in error.value.read().decode()


def test_a_wrong_flag_is_named():
    with pytest.raises(StartError, match="not defined: -no-such-flag"):
        Cluster(flags=["--no-such-flag"])


def test_nothing_runs_after_the_end():
    with Cluster() as cluster:
        endpoint = cluster.endpoint
    with pytest.raises(urllib.error.URLError):
        call(endpoint, "kv/range", key=base("a"))
    cluster.stop()


def test_a_failed_test_shows_the_log(pytester):
    pytester.makepyfile("""
        def test_it(kelson_cluster):
            assert kelson_cluster(flags=["--log-level=info"]).port == 0
    """)
    ran = pytester.runpytest(*(f"-p{plugin}" for plugin in conftest.pytest_plugins))
    ran.stdout.fnmatch_lines(["*kelson 1 log*", "*ready to serve client requests*"])


def test_the_script_etcd_is_the_program():
    script = "from kelson.program import etcd; etcd()"
    ran = subprocess.run([sys.executable, "-c", script, "--version"], capture_output=True, text=True, env=os.environ)
    assert ran.stdout.startswith("etcd Version: 3.7.5"), ran
