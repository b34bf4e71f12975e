// Checks in headless Chromium the status page's view of a key: Kubernetes objects, masked Secrets, diffs,
// deleted keys, and the suggested undo command, which it runs in a shell.
//
//   node tests/ui/versions.mjs target/debug/kelson [screenshot.png]

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { open, pause } from './browser.mjs';
import { pod, secret, startDev } from './cluster.mjs';

const [kelson = 'target/debug/kelson', screenshot] = process.argv.slice(2);

const { process: member, endpoint } = await startDev(kelson);
const directory = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
const scriptErrors = [];
const browser = await open(scriptErrors);

const base64 = (text) => Buffer.from(text, 'latin1').toString('base64');
async function call(path, request) {
  const response = await fetch(`${endpoint}/v3/${path}`, { method: 'POST', body: JSON.stringify(request) });
  assert(response.ok, path);
  return response.json();
}
const put = (key, value) => call('kv/put', { key: base64(key), value });
const remove = (key) => call('kv/deleterange', { key: base64(key) });

const textOf = (selector) => browser.evaluate(`document.querySelector('${selector}').textContent`);
async function until(expression) {
  if (!(await browser.holds(expression))) assert.fail(`${expression}: ${await textOf('#keys')} ${scriptErrors}`);
}
const matches = (selector, pattern) => until(`${pattern}.test(document.querySelector('${selector}')?.textContent ?? '')`);
async function click(selector) {
  await matches(selector, /./);
  await browser.evaluate(`document.querySelector('${selector}').click()`);
}
const choose = (name, index) => browser.evaluate(`{
  const menu = document.querySelector('[name=${name}]');
  menu.value = ${index};
  menu.dispatchEvent(new Event('change'));
}`);
const compareWith = (index) => choose('compared', index);
async function list(prefix) {
  await browser.tell('Page.navigate', { url: 'about:blank' });
  await browser.tell('Page.navigate', { url: `${endpoint}/ui#/keys/${encodeURIComponent(prefix)}` });
  await matches('#state', /healthy|not logged in/);
}
async function openKey(key, pattern) {
  await list(key);
  await click('#list button');
  await matches('#detail', pattern);
}

async function checkSecrets() {
  await put('/secret', secret('hunter2'));
  await put('/secret', secret('hunter3'));
  await openKey('/secret', /password: <masked, 7 bytes/);
  await compareWith(1);
  await matches('#detail .added', /password: <masked/);
  assert.doesNotMatch(await textOf('#keys'), /hunter|aHVu|Hex/);
  await click('[name="Show secret"]');
  await matches('#detail .added', /password: aHVudGVyMw==/);

  await click('#live');
  // The page does not show when its watch has started.
  for (let attempt = 0; attempt < 1000 && !(await textOf('#changes')); attempt++) {
    await put('/secret', secret('hunter4'));
    await pause(100);
  }
  await matches('#changes', /secret\d+ B/);
  await put('/secret.yaml', base64('kind: Secret\nstringData: {a: hunter5}'));
  await put('/secret.cbor', base64('\xd9\xd9\xf7\xa2Ddata\xa1AaGhunter6DkindFSecret'));
  await matches('#changes', /secret\.cbor/);
  assert.doesNotMatch(await textOf('#changes'), /hunter/);
  for (const key of ['/secret.yaml', '/secret.cbor']) {
    await openKey(key, /may be a Secret: <masked/);
    assert.doesNotMatch(await textOf('#keys'), /hunter|Hex/);
  }
}

async function checkOtherValues() {
  await put('/unknown', base64('k8s\0\x0a\x0d\x12\x0bconstructor\x12\x04\x12\x02\x08\x03'));
  await openKey('/unknown', /field 1: 3\nkind: constructor/);
  await put('/markup', base64('{"a":1,"b":"old"}'));
  await put('/markup', base64('{"a":1,"b":"<em>new</em>"}'));
  await openKey('/markup', /<em>new/);
  await compareWith(1);
  await matches('#detail .added', /^\+ {2}"b": "<em>new/);
}

async function checkDeletedKeys() {
  const key = '/registry/pods/shop/web';
  const { header } = await put(key, pod('web', '1.3'));
  await call('kv/compaction', { revision: header.revision });
  await remove(key);
  await put(key, pod('web'));
  await remove(key);
  await openKey(key, /deleted at revision.*web:1\.4/s);
  await click('[name=older]');
  await until("document.querySelector('[name=selected]').length === 4");
  await compareWith(3);
  await matches('#detail .removed', /web:1\.3/);
  await click('[name=older]');
  await matches('#detail', /have been compacted/);
  await click('#deleted');
  await matches('#count', /deletions: 2$/);
  if (screenshot) writeFileSync(screenshot, await browser.picture());
}

async function checkUndoCommands() {
  for (const key of ["/odd/it's $(echo a) `echo b` <em>*\\", "/odd/\n'\xff1!"]) {
    await put(`${key}0`, base64('earlier'));
    await put(key, base64('kept'));
    await remove(key);
    await put(`${key}0`, base64('later'));
    await list('/odd/');
    await click('#deleted');
    await matches('#count', /deletions/);
    await click('#list button');
    await matches('.undo pre', /^kelson undo --endpoints=http:..127\.0\.0\.1:/);
    const command = await textOf('.undo pre');
    execFileSync('bash', ['-ec', `kelson() { "$KELSON" "$@"; }; ${command}; ${command} --apply`], { env: { PATH: process.env.PATH, HOME: directory, KELSON: resolve(kelson) } });
    assert.equal((await call('kv/range', { key: base64(key) })).kvs[0].value, base64('kept'));
    assert.equal((await call('kv/range', { key: base64(`${key}0`) })).kvs[0].value, base64('later'));
    assert.equal(await browser.evaluate("document.querySelectorAll('em').length"), 0);
  }
}

async function checkDeletedNamespace() {
  const key = '/registry/namespaces/shop';
  const namespace = (metadata) => base64(JSON.stringify({ apiVersion: 'v1', kind: 'Namespace', metadata }));
  const { header } = await put(key, namespace({}));
  await put(key, namespace({ deletionTimestamp: '2026-12-19T01:07:33Z' }));
  await remove(key);
  await openKey(key, /already deleting this version/);
  await choose('selected', 2);
  await matches('.undo pre', new RegExp(`--to=${header.revision} --namespace=shop$`));
}

async function checkPermissions() {
  await call('auth/role/add', { name: 'alice' });
  await call('auth/role/grant', { name: 'alice', perm: { permType: 'READ', key: base64('/registry/'), range_end: base64('/registry0') } });
  for (const name of ['root', 'alice']) {
    await call('auth/user/add', { name, password: name });
    await call('auth/user/grant', { user: name, role: name });
  }
  await call('auth/enable', {});
  const { token } = await call('auth/authenticate', { name: 'alice', password: 'alice' });
  await browser.evaluate(`sessionStorage.setItem('token', '${token}')`);
  await list('/odd/');
  await click('#deleted');
  await matches('#list', /permission denied/);
  await openKey('/registry/pods/shop/web', /web:1\.4/);
  await click('#who');
  await matches('#detail', /^Select a key/);
}

try {
  await browser.resize([1280, 1200]);
  for (const check of [checkSecrets, checkOtherValues, checkDeletedKeys, checkUndoCommands, checkDeletedNamespace, checkPermissions]) await check();
  assert.deepEqual(scriptErrors, []);
  console.log('ok');
} finally {
  member.kill();
  await browser.close();
  rmSync(directory, { recursive: true, force: true });
}
