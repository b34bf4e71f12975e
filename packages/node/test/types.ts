// Compiled, not run: the types say what the package does.
import { test } from "node:test";

import { type Cluster, start, startFor } from "..";

test("types", async (t) => {
  const cluster: Cluster = await startFor(t, { members: 3, flags: ["--log-level=info"] });
  const hosts: string[] = cluster.endpoints;
  await cluster.members[0]?.restart();
  // @ts-expect-error a number is no directory
  await start({ directory: 1 });
  await start({ chaosSeed: 7n });
  await cluster.loseResponses();
  await cluster.changeLeaderTo(await cluster.leader());
  await cluster.members[0]?.slowDisk(0.2);
  // @ts-expect-error a number cannot hold a 64-bit lease ID
  await cluster.expireLease(1);
  await cluster.stop();
  return void hosts;
});
