// Checks in headless Chromium the status page over TLS, while its member is partitioned from two other processes.
// Each peer URL is a TCP proxy on loopback. The proxies find a connection's process in /proc, so the test needs Linux.
//
//   node tests/ui/partition.mjs target/debug/kelson

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { hash, X509Certificate } from 'node:crypto';
import { once } from 'node:events';
import { mkdtempSync, readdirSync, readFileSync, readlinkSync, rmSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';
import { setDefaultCACertificates } from 'node:tls';
import { startMembers } from './cluster.mjs';
import { base64, enableAuthentication, eventually, gateway, kelson, openPage } from './page.mjs';

const NAMES = ['a', 'b', 'c'];
const DESTRUCTIVE = /force-new-cluster|restore|member remove|replace/i;

const directory = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
const [certificate, key] = ['server.crt', 'server.key'].map((name) => join(directory, name));
execFileSync('openssl', [
  'req', '-x509', '-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes', '-days', '365', '-subj', '/CN=kelson', '-out', certificate, '-keyout', key,
  '-addext', 'subjectAltName=IP:127.0.0.1', '-addext', 'basicConstraints=CA:FALSE',
], { stdio: 'ignore' });
const pem = readFileSync(certificate, 'utf8');
setDefaultCACertificates([pem]);

/** The number of the member that is partitioned, or null. */
let isolated = null;
const links = new Set();
const peerPorts = [];

/** Returns true if the process has opened the connection that a proxy has accepted as `socket`. */
function hasOpened({ pid }, socket) {
  const port = (number) => number?.toString(16).toUpperCase().padStart(4, '0');
  const line = new RegExp(`:${port(socket.remotePort)} \\w+:${port(socket.localPort)}(?: +\\S+){6} +(\\d+)`);
  const inode = line.exec(readFileSync(`/proc/${pid}/net/tcp`, 'utf8'))?.[1];
  return readdirSync(`/proc/${pid}/fd`).some((descriptor) => {
    try {
      return readlinkSync(`/proc/${pid}/fd/${descriptor}`) === `socket:[${inode}]`;
    } catch {
      // The process has closed it since.
      return false;
    }
  });
}

function dropIfCut({ client, target }) {
  if (isolated !== null && (target === isolated || hasOpened(members[isolated], client))) client.destroy();
}

function forward(client, target) {
  const server = connect(peerPorts[target], '127.0.0.1');
  const link = { client, target };
  links.add(link);
  for (const [from, to] of [[client, server], [server, client]]) {
    from.setNoDelay().pipe(to);
    from.on('error', () => to.destroy()).on('close', () => {
      to.destroy();
      links.delete(link);
    });
  }
  dropIfCut(link);
}

function isolate(number) {
  isolated = number;
  links.forEach(dropIfCut);
}

const proxies = NAMES.map((_, number) => createServer((client) => forward(client, number)).listen(0, '127.0.0.1').unref());
await Promise.all(proxies.map((proxy) => once(proxy, 'listening')));
const flags = ['--cert-file', certificate, '--key-file', key, '--peer-auto-tls', '--self-heal', '--bcrypt-cost', '4'];
const { members, urls } = await startMembers(kelson, directory, NAMES, flags, (url, number) => {
  peerPorts[number] = new URL(url).port;
  return `https://127.0.0.1:${proxies[number].address().port}`;
});
const exits = members.map((member) => once(member, 'exit'));
after(async () => {
  isolate(null);
  for (const member of members) member.kill('SIGKILL');
  await Promise.all(exits);
  rmSync(directory, { recursive: true, force: true });
});

// The browser trusts this one key.
const publicKey = new X509Certificate(pem).publicKey.export({ type: 'spki', format: 'der' });
const page = await openPage([`--ignore-certificate-errors-spki-list=${hash('sha256', publicKey, 'base64')}`]);
const calls = urls.map(gateway);
const put = (number) => calls[number]('kv/put', { key: base64('/key'), value: base64('value') });
for (const number of NAMES.keys()) await eventually(() => put(number));

// The page comes from the leader, so that the partition changes the term.
const serving = await eventually(async () => {
  const statuses = await Promise.all(calls.map((call) => call('maintenance/status')));
  const leader = statuses.findIndex((status) => status.leader === status.header.member_id);
  assert(leader >= 0);
  return leader;
});
const other = (serving + 1) % NAMES.length;
const visit = (view = '') => page.visit(`${urls[serving]}/ui${view}`);

test('keys and members are shown over TLS', async () => {
  await visit('#/keys');
  await page.shows('#state', /^3 of 3 members healthy$/);
  await page.click('#list button');
  await page.lists('#detail pre', ['value']);
});

test('a writer on another member is among the clients', async () => {
  await visit();
  await eventually(async () => {
    await put(other);
    await page.refresh();
    assert.match(await page.text('#clients'), new RegExp(`node\\s+\\S+ · on ${NAMES[other]}`));
  });
});

test('a partitioned member is called cut off, with the leader and term of the others', async () => {
  isolate(serving);
  await eventually(() => put(other));
  await visit();
  await page.shows('#state', new RegExp(`${NAMES[serving]} is cut off and the others have a quorum`));
  await eventually(async () => {
    const { raftTerm, leader } = await calls[other]('maintenance/status');
    const { name } = (await calls[other]('cluster/member/list')).members.find(({ ID }) => ID === leader);
    assert.match(await page.text('#facts'), new RegExp(`Leader\\s+${name}\\s+term ${raftTerm},`));
  });
  await page.lists('#tolerance', ['Tolerates 0 more failures']);
});

test('the view of the partitioned member alone claims no outage and advises nothing destructive', async () => {
  await page.tell('Network.enable');
  await page.tell('Network.setBlockedURLs', { urls: urls.filter((_, number) => number !== serving).map((url) => `${url}/*`) });
  await visit();
  await page.shows('#state', /may be cut off/);
  await page.shows('#cut-off', /may have a quorum/);
  await page.shows('#findings', /cut off/);
  await page.shows('#covered', /did not report/);
  assert.doesNotMatch(await page.text('header, #autopilot, #members, #facts, #findings .problem'), /writes are unavailable|down since/);
  assert.doesNotMatch(await page.text('header, #autopilot, #members, #facts, #findings .problem'), DESTRUCTIVE);
  assert.doesNotMatch(await page.text('#findings'), /force-new-cluster|--restore-from|member remove/);
});

test('with authentication, a member without a quorum says so before a login', async () => {
  await enableAuthentication(calls[other]);
  isolate(null);
  await visit();
  await page.shows('#state', /not logged in/);
  isolate(serving);
  await eventually(async () => assert.match(await (await fetch(`${urls[serving]}/metrics`)).text(), /^etcd_server_has_leader 0$/m));
  await visit('#/leases');
  await page.shows('#state', /no quorum/);
  await page.shows('#granted', /has no leader/);
});
