// Checks in headless Chromium that the status page shows keys and values as they are stored, and that its undo commands work.
//
//   node tests/ui/values.mjs target/debug/kelson

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { after, test } from 'node:test';
import { startDev } from './cluster.mjs';
import { base64, eventually, gateway, kelson, openPage } from './page.mjs';

const { process: member, endpoint } = await startDev(kelson);
const home = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
after(() => {
  member.kill();
  rmSync(home, { recursive: true, force: true });
});
const page = await openPage();
const call = gateway(endpoint);
const put = (key, value, lease) => call('kv/put', { key: base64(key), value: base64(value), lease });
const list = (prefix) => page.visit(`${endpoint}/ui#/keys/${encodeURIComponent(prefix)}`);

/** Writes the versions of a key, and opens the first key under `prefix`. */
async function openVersions(key, values, prefix = key) {
  for (const value of values) await put(key, value);
  await list(prefix);
  await page.click('#list button');
  await page.shows('#detail', /created at revision/);
}

/** Chooses the version before the latest in a menu. */
const choosePrevious = (menu) => page.evaluate(`{
  const menu = document.querySelector('[name=${menu}]');
  menu.value = 1;
  menu.dispatchEvent(new Event('change'));
}`);

test('JSON keeps its digits, its order, its duplicate names and its escapes', async () => {
  await openVersions('/json', [String.raw`{"2":1.10,"1":[1e999,-0,{}],"a":"\u0041\", [","a":[]}`]);
  await page.lists('#detail pre', [String.raw`{
  "2": 1.10,
  "1": [
    1e999,
    -0,
    {}
  ],
  "a": "\u0041\", [",
  "a": []
}`]);
});

test('a diff shows the last digit of a large integer', async () => {
  await openVersions('/integer', ['{"lease":7587869165624325123}', '{"lease":7587869165624325124}']);
  await choosePrevious('compared');
  await page.shows('#detail pre', /- +"lease": 7587869165624325123\n\+ +"lease": 7587869165624325124/);
});

test('a Kubernetes object is decoded only if that keeps its numbers and names', async () => {
  const widget = (spec) => `{"apiVersion":"v1","kind":"Widget","spec":${spec}}`;
  for (const [spec, expected] of [
    ['{"a":0.5,"b":7587869165624325123}', /a: 0\.5\n +b: 7587869165624325123/],
    ['{"a":1.10}', /"a": 1\.10/],
    ['{"a":123456789012345678901}', /"a": 123456789012345678901/],
    ['{"a":1,"a":2}', /"a": 1,\n +"a": 2/],
  ]) {
    await openVersions('/widget', [widget(spec)]);
    await page.shows('#detail pre', expected);
  }
  await openVersions('/masked', ['{"apiVersion":"v1","kind":"Secret","data":{"a":"aHVudGVy"},"n":1.10}']);
  await page.shows('#detail pre', /is hidden/);
  await page.click('[name="Show secret"]');
  await page.shows('#detail pre', /"n": 1\.10/);
});

test('invisible characters in a value are marked', async () => {
  await openVersions('/invisible', ['\ufeffa\u202eb\u00a0c\r\n']);
  await page.lists('#detail mark', [String.raw`\xef\xbb\xbf`, String.raw`\xe2\x80\xae`, String.raw`\xc2\xa0`, String.raw`\r`]);
});

test('different keys have different names, which the filter accepts', async () => {
  const names = new Map([
    ['a\nb', String.raw`a\nb`],
    ['a  b', String.raw`a\x20\x20b`],
    ['a b', 'a b'],
    ['a b ', String.raw`a b\x20`],
    ['a\\nb', String.raw`a\\nb`],
    ['a\u00a0b', String.raw`a\xc2\xa0b`],
    ['a…b', String.raw`a\xe2\x80\xa6b`],
    ['e\u0301', String.raw`e\xcc\x81`],
    ['é', 'é'],
  ].map((pair) => pair.map((text) => `/names/${text}`)));
  for (const key of names.keys()) await put(key, key);
  await list('/names/');
  await page.lists('#list button', [...names.values()]);
  await list(String.raw`/names/a\x20\x20`);
  await page.click('#list button');
  await page.lists('#detail h2', [String.raw`/names/a\x20\x20b`]);
});

test('a watch shows a value in full or not at all', async () => {
  await list('/watched/');
  await page.shows('#count', /0/);
  await page.click('#live');
  for (const [value, expected] of [['{"n":1.10,  "a":1}', String.raw`{"n":1.10,\x20\x20"a":1}`], ['word '.repeat(100), '500 B, not shown']]) {
    // The page does not show when its watch has started.
    await eventually(async () => {
      await put('/watched/key', value);
      assert.equal(await page.text('#changes li:first-child > :last-child'), expected);
    });
  }
});

for (const [key, prefix, spelling] of [
  ['-dash', '-', / -dash/],
  ['/sh/1 é', '/sh/1', / '\/sh\/1 é'$/],
  ["/sh/2\t'$a'\u202e\n", '/sh/2', /^kelson undo/],
  [Buffer.from('/sh/3\xff%s', 'latin1'), '/sh/3', /^kelson undo/],
]) {
  test(`the undo command for a key under ${prefix} works in sh with --apply appended`, async () => {
    await openVersions(key, ['good', 'bad'], prefix);
    await choosePrevious('selected');
    await page.shows('.undo pre', spelling);
    const command = await page.text('.undo pre');
    assert(command.includes(`--endpoints=${endpoint} `), command);
    const env = { PATH: process.env.PATH, HOME: home, KELSON: resolve(kelson) };
    execFileSync('sh', ['-ec', `kelson() { "$KELSON" "$@"; }; ${command}; ${command} --apply`], { env });
    assert.equal((await call('kv/range', { key: base64(key) })).kvs[0].value, base64('good'));
  });
}

test('a version whose lease is gone has a reason instead of an undo command', async () => {
  const { ID } = await call('lease/grant', { TTL: 3600 });
  await put('/leased', 'old', ID);
  await openVersions('/leased', ['new']);
  await choosePrevious('selected');
  await page.shows('.undo pre', /^kelson undo/);
  await call('lease/revoke', { ID });
  await choosePrevious('selected');
  await page.shows('#detail', /cannot be restored, because its lease \w+ has expired/);
  assert.equal(await page.text('.undo'), '');
});

test('the undo command names the member even without the member list', async () => {
  await page.tell('Network.enable');
  await page.tell('Network.setBlockedURLs', { urls: ['*/member/list'] });
  try {
    await openVersions('/unlisted', ['good', 'bad']);
    await choosePrevious('selected');
    await page.shows('.undo pre', new RegExp(`--endpoints=${endpoint} `));
  } finally {
    await page.tell('Network.setBlockedURLs', { urls: [] });
  }
});

test('a version that equals the latest has no undo command', async () => {
  await openVersions('/same', ['value', 'value']);
  await choosePrevious('selected');
  await page.shows('#detail', /nothing to restore/);
});

test('a reload keeps the selected key', async () => {
  await openVersions('/reloaded', ['kept']);
  await page.reload();
  await page.lists('#detail pre', ['kept']);
});

test('the slash key focuses the filter from another view', async () => {
  await page.visit(`${endpoint}/ui`);
  await page.shows('#state', /healthy/);
  await page.tell('Input.dispatchKeyEvent', { type: 'keyDown', key: '/', text: '/' });
  await eventually(async () => assert.equal(await page.evaluate('document.activeElement.id'), 'prefix'));
});

test('on a phone, the keys of a lease take the full width', async () => {
  const { ID } = await call('lease/grant', { TTL: 3600 });
  await put('/locks/billing/monthly', '', ID);
  await page.resize([390, 844]);
  await page.visit(`${endpoint}/ui#/leases`);
  await page.shows('#granted td', /monthly/);
  assert(await page.evaluate("document.querySelector('#granted td').offsetWidth > 300"));
});
