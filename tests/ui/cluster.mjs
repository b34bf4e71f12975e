// A cluster that says the same every day, so that pictures of its status page can be compared. It answers what the page asks.

import { readFileSync } from 'node:fs';
import { base64Of, bytesOf, encode } from '../../src/http/ui/values.js';

const FILES = new URL('../../src/http/ui/', import.meta.url);
export const NOW = Date.UTC(2026, 5, 1, 9, 30);
const HOUR = 360;
export const CONTROL = 'http://127.0.0.1:7000';
const REVISION = 1843207;

const MEMBERS = ['member-0', 'member-1', 'member-2'].map((name, number) => ({
  ID: String(number + 1), name, clientURLs: [`http://127.0.0.1:${2379 + number * 100}`], peerURLs: [`http://127.0.0.1:${2380 + number * 100}`],
}));
const LEADER = MEMBERS[1];

/** A curve without chance: waves, a busy quarter of an hour, and a little unrest. */
const curve = (base, unrest, phase = 0) => Array.from({ length: HOUR }, (_, at) => {
  const busy = at > 190 && at < 260 ? Math.sin(((at - 190) / 70) * Math.PI) : 0;
  const noise = Math.sin(at * 12.9898 + phase * 78.233) * 43758.5453;
  return base * (1 + 0.15 * Math.sin(at / 25 + phase) + busy + unrest * (noise - Math.floor(noise) - 0.5));
});

const HISTORY = {
  interval_seconds: 10, samples_max: HOUR, unix_seconds: Array.from({ length: HOUR }, (_, at) => NOW / 1000 - (HOUR - at) * 10),
  puts_per_second: curve(820, 0.3), deletes_per_second: curve(60, 0.5, 1), txns_per_second: curve(410, 0.3, 2),
  ranges_per_second: curve(2600, 0.2, 3), events_per_second: curve(5900, 0.3, 4),
  received_bytes_per_second: curve(1.9e6, 0.3, 5), sent_bytes_per_second: curve(7.4e6, 0.3, 6), log_bytes_per_second: curve(1.2e6, 0.3, 7),
  entries_per_second: curve(300, 0.2), leader_changes_per_second: curve(0, 0), cpu_cores: curve(0.17, 0.3, 8),
  keys: curve(0, 0).map(() => 48210), watchers: curve(0, 0).map((_, at) => 1180 + (at >> 5)), slow_watchers: curve(0, 0), leases: curve(0, 0).map((_, at) => 214 + (at >> 6)),
  proposals_pending: curve(0, 0).map(() => 3), db_bytes: curve(0, 0).map((_, at) => 2.1e8 + at * 9e4), memory_bytes: curve(1.36e8, 0.02),
  fsync_p50_seconds: curve(0.0009, 0.2), fsync_p99_seconds: curve(0.0031, 0.4, 1), apply_p50_seconds: curve(0.00002, 0.2), apply_p99_seconds: curve(0.00011, 0.5, 2),
  put_p50_seconds: curve(0.0014, 0.2), put_p99_seconds: curve(0.0048, 0.4, 3),
};

const PREFIXES = [
  ['/registry/pods', 9.4e7, 9120, 310, 402], ['/registry/events', 4.1e7, 21040, 220, 4], ['/registry/configmaps', 2.7e7, 2310, 2, 96],
  ['/registry/secrets', 1.9e7, 3107, 1, 88], ['/registry/endpointslices', 1.2e7, 1480, 41, 210], ['/registry/replicasets', 9.8e6, 2950, 9, 36],
  ['/registry/deployments', 6.1e6, 980, 8, 36], ['/registry/leases', 3.2e6, 412, 180, 60], ['/registry/nodes', 2.8e6, 120, 12, 118],
  ['/registry/services', 1.5e6, 760, 0, 74], ['/config/shop', 9e5, 210, 0, 12], ['/locks/billing', 4e4, 12, 6, 3],
];

const CLIENTS = [
  ['10.0.4.11:48212', 212, 'kube-apiserver', 'grpc-go/1.78.0', 2140, 9.8e5, 5.1e6], ['10.0.4.12:51730', 208, 'kube-apiserver', 'grpc-go/1.78.0', 1310, 7.1e5, 2.0e6],
  ['10.0.7.3:40118', 4, 'shop', 'grpc-node-js/1.14.1', 260, 1.4e5, 6.2e4], ['10.0.7.9:33902', 1, 'billing', 'grpc-java-netty/1.76.0', 48, 2.1e4, 1.1e4],
  ['10.0.1.5:59004', 1, 'root', 'Mozilla/5.0', 2.2, 1200, 9400],
];
const SLOWEST = [
  [0.412, 'Range', 'key:"/registry/events/" range_end:"/registry/events0" limit:10000', 0, 1.9e7, 44], ['0.0871', 'Range', 'key:"/registry/pods/" range_end:"/registry/pods0" limit:500', 0, 5.2e6, 12],
  [0.0312, 'Txn', 'compare:<key:"/registry/leases/kube-system/scheduler"> success:<request_put:<…>>', 0, 96, 71], [0.0194, 'Put', 'key:"/config/shop/prices" value_size:1048210', 2, 27, 95],
  [0.0121, 'DeleteRange', 'key:"/registry/events/shop/" range_end:"/registry/events/shop0"', 1, 31, 18],
];

const MEMORY = { resident_bytes: 1.36e8, parts: [['records', 5.2e7], ['index', 3.1e7], ['history', 8.4e6], ['checkpoint', 1.6e7], ['connections', 1.1e7], ['other', 1.3e7]].map(([part, bytes]) => ({ part, bytes })) };

const LOCKS = ['monthly', 'refunds', 'export'];

// ---- Kubernetes' objects, as they are stored. ----

/** A field of a message in protobuf, shorter than 16 kB. */
function field(number, content) {
  const bytes = typeof content === 'string' ? encode(content) : content;
  const size = bytes.length < 128 ? [bytes.length] : [(bytes.length & 127) | 128, bytes.length >> 7];
  return Uint8Array.from([(number << 3) | 2, ...size, ...bytes]);
}
const message = (...fields) => Uint8Array.from(fields.flatMap((one) => [...one]));

/** A Pod as Kubernetes writes it. */
export function pod(name) {
  const metadata = message(field(1, name), field(3, 'shop'), field(11, message(field(1, 'app'), field(2, 'web'))));
  const spec = message(field(2, message(field(1, 'web'), field(2, 'registry.example/web:1.4'))), field(3, 'Always'), field(10, 'node-3'));
  const object = message(field(1, metadata), field(2, spec), field(3, field(1, 'Running')));
  return base64Of(message(encode('k8s\0'), field(1, message(field(1, 'v1'), field(2, 'Pod'))), field(2, object)));
}

const base64 = (text) => base64Of(encode(text));
const PODS = Array.from({ length: 100 }, (_, at) => `/registry/pods/shop/web-${String(at).padStart(3, '0')}`);

function range({ key, keys_only: keysOnly, revision }) {
  if (keysOnly) return { count: '9120', more: true, kvs: PODS.map((name) => ({ key: base64(name) })) };
  const at = Number(revision) || 1843196;
  const name = new TextDecoder().decode(bytesOf(key)).split('/').at(-1);
  const version = Math.max(1, 4 - Math.round((1843196 - at) / 500));
  return { kvs: [{ key, value: pod(name), mod_revision: String(1843196 - (4 - version) * 500), create_revision: '1841696', version: String(version) }] };
}

// ---- Answers. ----

/** Writes are counted on between two looks, ten seconds apart. */
let looks = 0;
export const begin = () => (looks = 0);

const json = (value, type = 'application/json') => ({ type, body: JSON.stringify(value) });

function file(name, control) {
  const types = { html: 'text/html', js: 'text/javascript', woff2: 'font/woff2' };
  const content = readFileSync(new URL(name, FILES));
  if (!name.endsWith('.html')) return { type: types[name.split('.').at(-1)], body: content };
  const style = readFileSync(new URL('ui.css', FILES), 'utf8');
  const page = content.toString().replace('/* ui.css */', () => style).replace('name="control" content=""', `name="control" content="${control}"`);
  return { type: types.html, body: page };
}

/** What the page is told; with `hasFaults` by the members of `kelson dev`, of which one was killed. */
export function answer(url, body, hasFaults) {
  const { pathname, port } = new URL(url);
  const own = MEMBERS.find(({ clientURLs }) => clientURLs[0].endsWith(`:${port}`)) ?? MEMBERS[0];
  const asked = body ? JSON.parse(body) : {};
  const header = { member_id: own.ID, revision: String(REVISION), raft_term: '7' };
  switch (pathname) {
    case '/ui': return file('index.html', hasFaults ? CONTROL : '');
    case '/state': return json({
      members: MEMBERS.map(({ name, clientURLs }, member) => ({ member, name, endpoint: clientURLs[0], state: member === 2 ? 'down' : 'running', leads: member === 1 })),
      writes: { acknowledged: 18442, lost: 0, unknown: 2 },
    });
    case '/v3/cluster/member/list': return json({ header, members: MEMBERS });
    case '/v3/maintenance/status': return json({ header, version: '3.7.3', dbSize: '391000000', dbSizeInUse: '242400000', dbSizeQuota: '2147483648', leader: LEADER.ID, raftTerm: '7', raftIndex: '911000', raftAppliedIndex: '911000' });
    case '/readyz': return { type: 'text/plain', body: 'ok' };
    case '/metrics': return { type: 'text/plain', body: [
      'etcd_debugging_mvcc_compact_revision 1790114', `etcd_debugging_mvcc_db_compaction_last ${NOW / 1000 - 130}`, `process_start_time_seconds ${NOW / 1000 - 1.1e6}`,
      `kelson_backup_snapshot_timestamp_seconds ${NOW / 1000 - 1500}`, `kelson_backup_kept_timestamp_seconds ${NOW / 1000 - 4}`].join('\n') };
    case '/ui/history': return json(url.endsWith('after=0') ? HISTORY : Object.fromEntries(Object.keys(HISTORY).map((name) => [name, []])));
    case '/debug/memory': return json(MEMORY);
    case '/debug/prefixes': {
      const passed = looks++ * 10;
      return json(PREFIXES.map(([prefix, bytes, keys, rate, watchers]) => ({ prefix, bytes, keys, writes: 5000 + rate * passed, watchers })));
    }
    case '/debug/load': return json({
      clients: CLIENTS.map(([address, connections, user, agent, requests, received, sent]) => (
        { address, connections, user, agent, requests_per_second: requests, received_bytes_per_second: received, sent_bytes_per_second: sent })),
      slowest: SLOWEST.map(([took, method, request, client, size, ago]) => (
        { seconds: Number(took), method: `/etcdserverpb.KV/${method}`, request, client: CLIENTS[client][0], result: 'OK', answer_bytes: size, ended_unix_seconds: NOW / 1000 - ago })),
    });
    case '/v3/kv/range': return json({ header, ...range(asked) });
    case '/v3/lease/leases': return json({ header, leases: [11, 12, 13].map((ID) => ({ ID: String(ID * 7e14 + ID) })) });
    case '/v3/lease/timetolive': return json({ header, ID: asked.ID, TTL: String(11 + (Number(asked.ID) % 7)), grantedTTL: '15', keys: [base64(`/locks/billing/${LOCKS[Number(asked.ID) % 11 % 3]}`)] });
    default: return file(pathname.split('/').at(-1));
  }
}
