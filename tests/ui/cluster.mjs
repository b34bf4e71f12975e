// Shared by the browser tests: a three-member cluster on loopback, and a Kubernetes object to store.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:net';
import { join } from 'node:path';
import { base64Of, encode } from '../../src/server/api/http/ui/values.js';

async function freeUrls(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const urls = servers.map((server) => `http://127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return urls;
}

/** Starts one process per name, and returns the processes and their client URLs. `advertise` maps a peer URL to the one that the others use. */
export async function startMembers(kelson, directory, names, flags = [], advertise = (url) => url) {
  const free = await freeUrls(names.length * 2);
  const peerScheme = flags.includes('--peer-auto-tls') ? 'https:' : 'http:';
  const peers = free.splice(names.length).map((url) => url.replace('http:', peerScheme));
  const urls = free.map((url) => (flags.includes('--cert-file') ? url.replace('http:', 'https:') : url));
  const advertised = peers.map(advertise);
  const cluster = names.map((name, number) => `${name}=${advertised[number]}`).join();
  const members = names.map((name, number) => spawn(kelson, [
    '--enable-ui', '--name', name, '--data-dir', join(directory, name), '--initial-cluster', cluster,
    '--listen-client-urls', urls[number], '--advertise-client-urls', urls[number],
    '--listen-peer-urls', peers[number], '--initial-advertise-peer-urls', advertised[number], ...flags,
  ], { stdio: 'ignore' }));
  return { members, urls };
}

/** Starts `kelson dev`, and returns its process with the fields that it prints, such as `endpoint`. */
export async function startDev(kelson, ...flags) {
  const process = spawn(kelson, ['dev', ...flags], { stdio: ['pipe', 'pipe', 'ignore'] });
  const [line] = await once(process.stdout, 'data');
  return { process, ...JSON.parse(line) };
}

/** A field of a message in protobuf, shorter than 16 kB. */
function field(number, content) {
  const bytes = typeof content === 'string' ? encode(content) : content;
  const size = bytes.length < 128 ? [bytes.length] : [(bytes.length & 127) | 128, bytes.length >> 7];
  return Uint8Array.from([(number << 3) | 2, ...size, ...bytes]);
}
const message = (...fields) => Uint8Array.from(fields.flatMap((one) => [...one]));
const stored = (kind, object) => base64Of(message(encode('k8s\0'), field(1, message(field(1, 'v1'), field(2, kind))), field(2, object)));

/** A Pod as Kubernetes writes it. */
export function pod(name, tag = '1.4') {
  const metadata = message(field(1, name), field(3, 'shop'), field(11, message(field(1, 'app'), field(2, 'web'))));
  const spec = message(field(2, message(field(1, 'web'), field(2, `registry.example/web:${tag}`))), field(3, 'Always'), field(10, 'node-3'));
  const object = message(field(1, metadata), field(2, spec), field(3, field(1, 'Running')));
  return stored('Pod', object);
}

export const secret = (password) => stored('Secret', field(2, message(field(1, 'password'), field(2, password))));
