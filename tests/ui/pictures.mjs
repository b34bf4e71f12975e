// Takes screenshots of the status page: each view on a desktop and a phone, in light
// and dark. They show three real members under a synthetic workload, and `kelson dev --ui` with one
// member killed. Fails if a view stays empty, overflows the screen or throws.
//
//   node tests/ui/pictures.mjs target/release/kelson [--write] [--seconds 150]
//
// The pictures go to target/ui. --write replaces those that docs/src/pictures already has instead.
// --seconds sets how long the workload runs first, to fill the plots.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { parseArgs } from 'node:util';
import { open, pause } from './browser.mjs';
import { pod, startDev, startMembers } from './cluster.mjs';

const { values: options, positionals: [kelson = 'target/debug/kelson'] } = parseArgs({
  allowPositionals: true, options: { write: { type: 'boolean' }, seconds: { type: 'string', default: '150' } },
});
const OUTPUT = new URL(options.write ? '../../docs/src/pictures/' : '../../target/ui/', import.meta.url);
const SCREENS = { screen: [1280, 860], phone: [390, 844] };
/** Keys under each prefix of /registry. */
const KEY_COUNTS = { pods: 3000, events: 1200, configmaps: 700, secrets: 500, deployments: 300, services: 200 };
const BATCH_KEYS = 100;

const directory = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
const names = ['m1', 'm2', 'm3'];
const { members, urls } = await startMembers(kelson, directory, names, ['--backup-dir', join(directory, 'backups')]);
const { process: dev, control } = await startDev(kelson, '--ui');
const processes = [...members, dev];
const exits = processes.map((child) => once(child, 'exit'));
const stop = new AbortController();
const failures = [];
let browser;

async function post(path, request) {
  const response = await fetch(`${urls[0]}/v3/${path}`, { method: 'POST', body: JSON.stringify(request) });
  assert(response.ok, `${path}: status ${response.status}`);
  return response;
}

const call = async (path, request) => (await post(path, request)).json();
const rangeOf = (kind) => ({ key: btoa(`/registry/${kind}/`), range_end: btoa(`/registry/${kind}0`) });
const inBackground = (work) => work.catch((error) => stop.signal.aborted || failures.push(error.message));

function record(kind, number) {
  const name = `web-${String(number % KEY_COUNTS[kind]).padStart(4, '0')}`;
  return { key: btoa(`/registry/${kind}/shop/${name}`), value: kind === 'pods' ? pod(name) : btoa(name.repeat(20)) };
}

async function populate() {
  for (let attempt = 0; !(await fetch(`${urls[0]}/readyz`).then(({ ok }) => ok, () => false)); attempt++) {
    assert(attempt < 600, 'the cluster did not start');
    await pause(100);
  }
  for (const [kind, count] of Object.entries(KEY_COUNTS)) {
    for (let first = 0; first < count; first += BATCH_KEYS) {
      const success = Array.from({ length: BATCH_KEYS }, (_, index) => ({ request_put: record(kind, first + index) }));
      await call('kv/txn', { success });
    }
    const watch = await post('watch', { create_request: rangeOf(kind) });
    inBackground(watch.body.pipeTo(new WritableStream()));
  }
  for (const name of ['monthly', 'refunds', 'export']) {
    const { ID } = await call('lease/grant', { TTL: 3600 });
    await call('kv/put', { key: btoa(`/locks/billing/${name}`), lease: ID });
  }
  await call('kv/compaction', { revision: 2 });
}

async function runWorkload() {
  const kinds = Object.keys(KEY_COUNTS);
  for (let round = 0; !stop.signal.aborted; round++) {
    await Promise.all([
      ...kinds.filter((_, index) => round % (index ** 2 + 1) === 0).map((kind) => call('kv/put', record(kind, round))),
      call('kv/range', { ...rangeOf(kinds[round % kinds.length]), limit: 20 }),
      pause(50 + 20 * Math.sin(round / 200)),
    ]);
  }
}

async function waitFor(selector, pattern = /./) {
  const expression = `${pattern}.test(document.querySelector('${selector}')?.textContent ?? '')`;
  assert(await browser.holds(expression), `never true: ${expression}`);
}

async function capture(view, scroll = 'scrollTo(0, 0)') {
  for (const [size, extent] of Object.entries(SCREENS)) {
    await browser.resize(extent);
    // The prefix map is drawn again after a resize.
    await pause(1000);
    await browser.evaluate(`${scroll}; document.fonts.ready.then(() => {})`);
    const width = await browser.evaluate('document.documentElement.scrollWidth');
    if (width > extent[0]) failures.push(`${view} is wider than the ${size}`);
    for (const scheme of ['light', 'dark']) {
      await browser.colour(scheme);
      const file = new URL(`${view}-${size}-${scheme}.png`, OUTPUT);
      if (!options.write || existsSync(file)) writeFileSync(file, await browser.picture());
    }
  }
}

try {
  await populate();
  inBackground(runWorkload());
  await pause(Number(options.seconds) * 1000);
  mkdirSync(OUTPUT, { recursive: true });
  browser = await open(failures);
  const visit = (url) => browser.tell('Page.navigate', { url });

  await visit(`${urls[0]}/ui`);
  await waitFor('#state', /^3 of 3/);
  await waitFor('#facts', /recovery point/);
  for (const selector of ['#findings li', '#recent td', '.legend b', '#clients td', '#memory b']) await waitFor(selector);
  await capture('status');
  await capture('load', "document.querySelector('#clients').closest('.split').previousElementSibling.scrollIntoView(); scrollBy(0, -120)");

  await visit(`${urls[0]}/ui#/keys/%2Fregistry%2Fpods%2F`);
  await waitFor('#list button');
  await browser.evaluate("document.querySelectorAll('#list button')[2].click()");
  await waitFor('pre', /kind: Pod/);
  await waitFor('#prefixes td:nth-child(5)', /^[1-9]/);
  await capture('keys');

  await visit(`${urls[0]}/ui#/leases`);
  await waitFor('#granted td');
  await capture('leases');

  await visit(control);
  await waitFor('#state', /^3 of 3/);
  await browser.evaluate("document.querySelector('.member:last-child .buttons button').click()");
  await waitFor('#state', /^2 of 3/);
  await waitFor('.member:not(.bad) .role.leader');
  await capture('dev');
  assert.deepEqual(failures, []);
  console.log(`pictures written to ${OUTPUT.pathname}`);
} finally {
  stop.abort();
  for (const child of processes) child.kill('SIGKILL');
  await Promise.all([...exits, browser?.close()]);
  rmSync(directory, { recursive: true, force: true });
}
