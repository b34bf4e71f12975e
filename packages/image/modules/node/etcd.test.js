// The testcontainers module for Node, with kelson's image. ../test.sh runs it.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { EtcdContainer } = require("@testcontainers/etcd");
const { Etcd3 } = require("etcd3");

test("a member starts, and has what it was given after a restart", { timeout: 120_000 }, async (t) => {
  const container = await new EtcdContainer(process.env.ETCD_IMAGE).start();
  t.after(() => container.stop());
  const connect = () => {
    const client = new Etcd3({ hosts: container.getClientEndpoint() });
    t.after(() => client.close());
    return client;
  };
  await connect().put("greeting").value("hello");
  await container.restart();
  assert.equal(await connect().get("greeting").string(), "hello");
});
