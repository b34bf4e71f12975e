// Checks in headless Chromium that the status page names a replica with its lag, and does not call a freeze corruption.
//
//   node tests/ui/migration.mjs target/debug/kelson

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { open } from './browser.mjs';
import { startDev } from './cluster.mjs';

const [kelson = 'target/debug/kelson'] = process.argv.slice(2);
const children = [];

/** Starts a member with one key, and returns its client URL. */
async function startMember() {
  const { process: member, endpoint } = await startDev(kelson);
  children.push(member);
  execFileSync(kelson, ['ctl', '--endpoints', endpoint, 'put', 'key', 'value']);
  return endpoint;
}

const scriptErrors = [];
const browser = await open(scriptErrors);
const pageText = () => browser.evaluate('document.body.innerText');
async function matches(selector, pattern) {
  if (!(await browser.holds(`${pattern}.test(document.querySelector('${selector}')?.textContent ?? '')`))) assert.fail(`${pattern}: ${await pageText()}`);
}

try {
  const source = await startMember();
  const target = await startMember();
  const migrate = ['migrate', '--from', source, '--to', target];
  const trial = spawn(kelson, migrate, { stdio: 'ignore' });
  children.push(trial);
  await browser.tell('Page.navigate', { url: `${target}/ui` });
  await matches('#state', /read-only replica, 0 revisions behind/);
  await matches('#findings', /read-only replica/);

  trial.kill();
  execFileSync(kelson, [...migrate, '--finish'], { stdio: 'ignore' });
  await browser.tell('Page.navigate', { url: `${source}/ui` });
  await matches('#state', /frozen by a migration/);
  await matches('#findings', /FROZEN by a migration/);
  await matches('#recent', /A migration froze this cluster/);
  assert.doesNotMatch(await pageText(), /corrupt|inconsistent/i);
  assert.deepEqual(scriptErrors, []);
  console.log('ok');
} finally {
  for (const child of children) child.kill();
  await browser.close();
}
