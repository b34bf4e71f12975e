// Checks in headless Chromium the status page's usage table, its message for a full store, and its view for a restricted user.
//
//   node tests/ui/usage.mjs target/debug/kelson

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { startDev } from './cluster.mjs';
import { base64, enableAuthentication, eventually, gateway, kelson, openPage } from './page.mjs';

const { process: member, endpoint } = await startDev(kelson);
after(() => member.kill());
const page = await openPage();
const call = gateway(endpoint);
const put = (key, value = 'value', lease) => call('kv/put', { key: base64(key), value: base64(value), lease });

test('a small busy key is listed among many large prefixes, and the table sorts and says that it is cut', async () => {
  const large = Array.from({ length: 62 }, (_, number) => ({ request_put: { key: base64(`/large/${number}/key`), value: base64('x'.repeat(10000)) } }));
  await call('kv/txn', { success: large });
  await put('too small for a row');
  await page.visit(`${endpoint}/ui#/keys`);
  await page.shows('#prefixes thead', /live size\s+history\s+keys\s+writes\/s\s+watchers\s+last manager/);
  await page.click('#prefixes th button', 'writes/s');
  await eventually(async () => {
    await Promise.all(Array.from({ length: 10 }, () => put('/busy/a  b', '{"apiVersion":"v1","kind":"A","metadata":{"managedFields":[{"manager":"looper"}]}}')));
    await page.refresh();
    const [name, , , , rate, , manager] = await page.texts('#prefixes tbody tr:first-child td');
    assert.match(name, /^\/busy\/a\\x20\\x20b/);
    assert(parseFloat(rate) > 0, rate);
    assert.equal(manager, 'looper');
  });
  await page.shows('#prefixes tbody tr:last-child', /Everything else.*incomplete/s);
  assert.equal((await page.texts('.tile[title^="/busy/"]')).length, 1);
  await page.click('#prefixes td button', '/busy/');
  await page.shows('#detail pre', /kind: A/);
  await page.click('#prefixes th button', 'live size');
  await page.shows('#prefixes tbody tr:first-child', /^\/large\//);
});

test('a full store has one message, without raw IDs', async () => {
  const { header } = await call('maintenance/status');
  const alarms = (action) => Promise.all([header.member_id, '7587869165624325123'].map((memberID) => call('maintenance/alarm', { action, memberID, alarm: 'NOSPACE' })));
  await alarms('ACTIVATE');
  try {
    await page.visit(`${endpoint}/ui`);
    await page.lists('#state', ['store full (alarm NOSPACE)']);
    assert.equal((await page.text('#facts')).match(/NOSPACE/g).length, 1);
    assert.doesNotMatch(await page.text('#members, #facts'), /memberID|7587869165624325123/);
    await page.shows('#full', /writes that add data are refused/);
    await page.click('#full a');
    await page.shows('#prefixes', /history/);
  } finally {
    await alarms('DEACTIVATE');
  }
  await page.refresh();
  await page.lists('#full', []);
});

test('a restricted user', async (context) => {
  const { ID } = await call('lease/grant', { TTL: 3600 });
  await put('/private/key', 'value', ID);
  for (const key of ['/shop/gone', '/shop/price', '/single', '/single2']) await put(key);
  await call('kv/deleterange', { key: base64('/shop/gone') });
  await enableAuthentication(call, { alice: [['/shop/', '/shop0'], ['/single']] });
  await page.visit(`${endpoint}/ui#/keys`);

  await context.test('gets a prominent message for a wrong password', async () => {
    await page.logIn('alice', 'wrong');
    await page.lists('#login .trouble[role=alert]', ['Wrong user name or password.']);
    assert.equal(await page.evaluate('document.activeElement.id'), 'password');
  });

  await context.test('starts in their own prefix in Keys, Deleted and Watch', async () => {
    await page.logIn('alice');
    await page.lists('#list button', ['/shop/price']);
    await page.lists('#readable button', ['prefix /shop/', 'key /single']);
    await page.click('#deleted');
    await page.shows('#list', /^\/shop\/gone at revision/);
    await page.click('#live');
    const { token } = await call('auth/authenticate', { name: 'root', password: 'root' });
    await eventually(async () => {
      await fetch(`${endpoint}/v3/kv/put`, { method: 'POST', headers: { authorization: token }, body: JSON.stringify({ key: base64('/shop/price') }) });
      assert.match(await page.text('#changes'), /\/shop\/price/);
    });
    assert.doesNotMatch(await page.text('#keys'), /\/private|\/large/);
  });

  await context.test('can select their other ranges, and keeps the prefix over a reload', async () => {
    await page.click('#readable button', 'key /single');
    await page.lists('#list button', ['/single']);
    await page.evaluate("prefix.value = '/private/'; search.requestSubmit()");
    await page.shows('#list', /Your roles do not let you read this/);
    await page.reload();
    await eventually(async () => assert.equal(await page.evaluate('prefix.value'), '/private/'));
  });

  await context.test('learns why there is no list of leases', async () => {
    await page.click('nav a', 'Leases');
    await page.shows('#granted', /select a key to see its lease/);
  });
});
