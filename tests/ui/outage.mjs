// Checks in headless Chromium that the status page stays true while three real members lose quorum,
// regain it, raise an alarm and stop, and that it announces the expiry of their certificates.
//
//   node tests/ui/outage.mjs target/debug/kelson [screenshot.png]

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { open, pause } from './browser.mjs';
import { startMembers } from './cluster.mjs';

const [kelson = 'target/debug/kelson', screenshot] = process.argv.slice(2);
const POLLS_MAX = 900;

/** Polls `read` until `accept` holds for its result, and returns that result. */
async function until(read, accept) {
  let value;
  for (let poll = 0; poll < POLLS_MAX; poll++) {
    value = await read();
    if (accept(value)) return value;
    await pause(100);
  }
  assert.fail(`${accept} never held for ${JSON.stringify(value)}`);
}

/** Runs in the browser. */
function readPage() {
  const pairs = (item, name, value) => Object.fromEntries([...document.querySelectorAll(item)]
    .filter((element) => element.checkVisibility())
    .map((element) => [element.querySelector(name).textContent, element.querySelector(value).innerText]));
  return {
    banner: document.getElementById('state')?.textContent ?? '',
    problems: pairs('.member', '.name', '.reason'),
    encryption: pairs('.member', '.name', '.encryption'),
    versions: pairs('.member', '.name', '.version'),
    ids: pairs('.member', '.name', '.id'),
    resources: pairs('.member', '.name', '.resources'),
    tolerance: document.getElementById('tolerance')?.textContent,
    findings: document.getElementById('findings')?.innerText,
    events: document.getElementById('recent')?.innerText,
    roles: pairs('.member', '.name', '.role'),
    tiles: pairs('#facts > div', 'dt', 'dd'),
  };
}

const scriptErrors = [];
const browser = await open(scriptErrors);
const page = () => browser.evaluate(`(${readPage})()`);
// Skips the rest of the page's polling interval.
const refresh = () => browser.evaluate("import('/ui/ask.js').then(({ again }) => again())");

const directory = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
// With --cors, the browser can query only the member that serves the page.
const hardened = ['--cors', 'https://admin.example.com', '--host-whitelist', '127.0.0.1', '--encryption-key-file', join(directory, 'keys')];
writeFileSync(join(directory, 'keys'), Buffer.alloc(32).toString('base64'));
const { members, urls } = await startMembers(kelson, directory, ['a', 'b', 'c'], ['--peer-auto-tls', ...hardened]);
const exits = members.map((member) => once(member, 'exit'));
const succeeds = (url, options) => until(() => fetch(url, options).then(({ ok }) => ok, () => false), Boolean);
const eventLog = async () => (await fetch(`${urls[0]}/debug/events`)).json();

try {
  for (const url of urls) await succeeds(`${url}/readyz`);
  await browser.resize([1280, 1200]);
  await browser.tell('Page.navigate', { url: `${urls[0]}/ui` });
  await until(page, ({ banner }) => banner.startsWith('3 of 3'));
  await until(page, ({ versions }) => ['a', 'b', 'c'].every((name) => /^kelson \d+\.\d+\.\d+/.test(versions[name])));
  await until(page, ({ encryption }) => ['a', 'b', 'c'].every((name) => /^encrypted with key \w{16}$/.test(encryption[name])));
  await until(page, ({ resources }) => ['a', 'b', 'c'].every((name) => /^up \d.* free on disk$/.test(resources[name])));
  await until(page, ({ tolerance, findings }) => tolerance === 'Tolerates 1 more failure' && findings.includes('backups are not configured'));

  // The generated certificates last 365 days.
  for (const [days, expected] of [[340, /--peer-auto-tls expires in 24 d/], [366, /has expired/], [0, /^$/]]) {
    await browser.evaluate(`void (Date.now = () => new Date().getTime() + ${days} * 86400e3)`);
    await refresh();
    await until(page, ({ problems }) => ['a', 'b', 'c'].every((name) => expected.test(problems[name])));
  }

  // An outage is an event only for a member that was seen to be reachable.
  await until(eventLog, (log) => log.events.some(({ text }) => text.includes('is the leader')) && !Object.keys(log.down_since_unix_seconds).length);
  members[1].kill('SIGKILL');
  members[2].kill('SIGSTOP');
  await refresh();
  // A poll that spans the signals mixes both states, so wait for one that began after them.
  const outage = await until(page, ({ banner, problems }) => banner.startsWith('no leader') && problems.a === 'running, no leader'
    && /no response on its peer port/.test(problems.b) && /no response/.test(problems.c));
  assert.equal(outage.tolerance, 'No quorum');
  assert.deepEqual(outage.roles, { a: '', b: '', c: '' });
  assert.match(outage.tiles.Leader, /^none/);
  assert.match(outage.tiles.Alarms, /writes fail/);
  assert.match(outage.tiles['Last backup'], /^unknown/);

  members[2].kill('SIGCONT');
  const body = JSON.stringify({ action: 'ACTIVATE', memberID: '1', alarm: 'NOSPACE' });
  await succeeds(`${urls[0]}/v3/maintenance/alarm`, { method: 'POST', body });
  await refresh();
  const recovered = await until(page, ({ banner }) => /^2 of 3.*store full/.test(banner));
  assert.equal(recovered.roles[recovered.tiles.Leader.split('\n')[0]], 'leader');
  assert.match(recovered.tiles.Alarms, /^NOSPACE/);
  await until(page, ({ tiles }) => tiles['Last backup']?.startsWith('none'));
  assert.equal(recovered.tolerance, 'Tolerates 0 more failures');
  await until(page, ({ resources }) => /^down since 20/.test(resources.b));
  await until(page, ({ findings, ids }) => findings.includes(ids.b.replace('ID', 'member remove')));
  await until(page, ({ events }) => /Alarm NOSPACE is active.*Member b became unreachable\s+\d+\s+20/s.test(events));
  if (screenshot) writeFileSync(screenshot, await browser.picture());

  for (const member of members) member.kill('SIGKILL');
  await refresh();
  const stopped = await until(page, ({ banner }) => banner === 'no response');
  assert.deepEqual(stopped.problems, { a: 'no response', b: 'no response', c: 'no response' });
  assert.deepEqual(stopped.tiles, {});
  await until(page, ({ findings }) => findings.startsWith('Not checked'));
  assert.deepEqual(scriptErrors, []);
  console.log('ok');
} finally {
  for (const member of members) member.kill('SIGKILL');
  await Promise.all([...exits, browser.close()]);
  rmSync(directory, { recursive: true, force: true });
}
