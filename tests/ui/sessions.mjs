// Checks in headless Chromium that the status page forgets a user's data however the session ends.
//
//   node tests/ui/sessions.mjs target/debug/kelson

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { open, pause } from './browser.mjs';
import { secret, startMembers } from './cluster.mjs';

const [kelson = 'target/debug/kelson'] = process.argv.slice(2);
const KEY = '/private/password';

const directory = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
const { members, urls: [endpoint] } = await startMembers(kelson, directory, ['a'], ['--bcrypt-cost', '4']);
const scriptErrors = [];
const browser = await open(scriptErrors);
let hasAuthentication = false;

async function post(path, request, token) {
  const response = await fetch(`${endpoint}/v3/${path}`, { method: 'POST', body: JSON.stringify(request), headers: token ? { authorization: token } : {} });
  assert(response.ok, path);
  return response.json();
}
const call = async (path, request) => post(path, request, hasAuthentication && (await post('auth/authenticate', { name: 'root', password: 'root' })).token);
const put = () => call('kv/put', { key: btoa(KEY), value: secret('hunter2') });
const isHealthy = () => fetch(`${endpoint}/health`).then(({ ok }) => ok, () => false);

const { evaluate } = browser;
async function until(expression) {
  if (!(await browser.holds(expression))) assert.fail(`${expression}: ${await evaluate('document.body.innerText')} ${scriptErrors}`);
}
const click = (selector) => until(`document.querySelector('${selector}').click() ?? true`);

async function addUser(name) {
  await call('auth/user/add', { name, password: name });
  await call('auth/user/grant', { user: name, role: 'root' });
}

async function logIn(name) {
  await until("!document.body.hidden && document.querySelector('#login')?.hidden === false");
  await evaluate(`user.value = password.value = '${name}'; login.requestSubmit()`);
  await until(`document.body.innerText.includes('Log out ${name}')`);
}

/** Reveals the Secret and starts a watch. */
async function openSecret() {
  await evaluate("location.hash = '#/keys'");
  await until("document.querySelector('#keys')?.hidden === false");
  await evaluate("prefix.value = '/private/'; search.requestSubmit()");
  await until("document.querySelector('#list button span')?.textContent === '/private/'");
  await click('#list button');
  await click('[name="Show secret"]');
  await until("document.body.innerText.includes('aHVudGVyMg==')");
  await click('#live');
  while (!(await evaluate('changes.children.length'))) await put().then(() => pause(100));
  await evaluate('globalThis.isOldPage = true');
}

async function expectForgotten(ending) {
  await until("!globalThis.isOldPage && document.querySelector('#login')?.hidden === false");
  await put();
  const state = await evaluate(`[document.documentElement.outerHTML, location.href, JSON.stringify([sessionStorage, localStorage]),
    ...[...document.querySelectorAll('input')].map((input) => input.value)].join()`);
  assert.doesNotMatch(state, /private|aHVudGVy|carol/, ending);
}

async function restart() {
  members[0].kill();
  await once(members[0], 'exit');
  members[0] = spawn(kelson, members[0].spawnargs.slice(1), { stdio: 'ignore' });
  while (!(await isHealthy())) await pause(100);
}

const ENDINGS = {
  'a logout': () => evaluate('who.click()'),
  'an expired token': () => evaluate("sessionStorage.setItem('token', 'expired.1')"),
  'a changed password': () => call('auth/user/changepw', { name: 'carol', password: 'carol' }),
  'a revoked role': () => call('auth/user/revoke', { name: 'carol', role: 'root' }),
  'a restart': restart,
  'a deleted user': () => call('auth/user/delete', { name: 'carol' }),
};

try {
  while (!(await isHealthy())) await pause(100);
  await put();
  await addUser('root');
  await addUser('carol');
  await browser.tell('Page.navigate', { url: `${endpoint}/ui` });
  await until("document.querySelector('#state')?.textContent.includes('healthy')");
  await openSecret();
  await call('auth/enable', {});
  hasAuthentication = true;
  await expectForgotten('enabled authentication');
  for (const [ending, end] of Object.entries(ENDINGS)) {
    await call('auth/user/grant', { user: 'carol', role: 'root' });
    await logIn('carol');
    await openSecret();
    await end();
    await expectForgotten(ending);
  }
  const { entries } = await browser.tell('Page.getNavigationHistory');
  assert.doesNotMatch(JSON.stringify(entries), /private/);
  assert.deepEqual(scriptErrors, []);
  console.log('ok');
} finally {
  members[0].kill('SIGKILL');
  await browser.close();
  rmSync(directory, { recursive: true, force: true });
}
