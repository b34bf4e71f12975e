// Checks in headless Chromium the fault buttons of `kelson dev --ui`, and what the page says after them.
//
//   node tests/ui/faults.mjs target/debug/kelson

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { startDev } from './cluster.mjs';
import { kelson, openPage } from './page.mjs';

const { process: dev, control, endpoint } = await startDev(kelson, '--ui');
after(() => dev.kill());
const page = await openPage();
const press = (member, label) => page.click(`.member:nth-child(${member}) .buttons button`, label);

async function killAll() {
  for (const member of [1, 2, 3]) {
    await press(member, 'Kill');
    await page.lists(`.member:nth-child(${member}) .buttons button`, ['Restart']);
  }
}

test('a fault button keeps the focus, and an isolated member is called cut off', async () => {
  await page.visit(`${endpoint.split(',')[0]}/ui`);
  await page.shows('#state', /^3 of 3/);
  await press(1, 'Isolate');
  try {
    await page.shows('.member:nth-child(1) .buttons', /Reconnect/);
    assert.equal(await page.evaluate('document.activeElement.textContent'), 'Reconnect');
    await page.shows('#state', /is cut off and the others have a quorum/);
  } finally {
    await press(1, 'Reconnect');
  }
});

test('restarting the first of three killed members starts the cluster', async () => {
  await page.visit(control);
  await page.shows('#state', /^3 of 3/);
  await killAll();
  await press(1, 'Restart');
  await page.shows('#state', /^3 of 3/);
});

test('a page that is opened while all members are down can restart them', async () => {
  await fetch(`${control}/kill`, { method: 'POST', body: '[0,1,2]' });
  await page.visit(control);
  await page.click('button', 'Restart all members');
  await page.shows('#state', /^3 of 3/);
});
