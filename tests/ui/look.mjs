// Looks at the status page of real members in headless Chromium: what it shows, its buttons, a login, a phone, and by keyboard.
// Fails on errors of scripts, refused resources and missing content; says how long the first paint takes, and what an open
// page costs. How it looks is for pictures.mjs.
//
//   node tests/ui/look.mjs target/release/kelson [seconds for which the costs are measured]

import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { base64Of, encode } from '../../src/server/api/http/ui/values.js';
import { open, pause } from './browser.mjs';
import { pod, startDev } from './cluster.mjs';

const [kelson = 'target/debug/kelson', measured = '20'] = process.argv.slice(2);
const failures = [];
const expect = (holds, what) => holds || failures.push(what);
const base64 = (text) => base64Of(encode(text));
const caller = (endpoint) => async (path, request = {}, token = '') => {
  const headers = token && { authorization: token };
  return (await fetch(`${endpoint}/v3/${path}`, { method: 'POST', body: JSON.stringify(request), headers: headers || {} })).json();
};

const browser = await open(failures);
const { evaluate, shows, hides, holds, tell } = browser;
const show = async (url) => {
  await tell('Page.navigate', { url: 'about:blank' });
  await tell('Page.navigate', { url });
};
const press = async (text, within = 'body') => expect(await holds(`{
  const button = [...document.querySelector('${within}').querySelectorAll('button:enabled')].find((button) => button.textContent === '${text}');
  button?.click();
  Boolean(button);
}`), `no button ${text}`);
const type = async (text) => {
  for (const letter of text) await tell('Input.dispatchKeyEvent', { type: 'char', text: letter });
};
const key = async (name, text) => {
  for (const type of ['keyDown', 'keyUp']) await tell('Input.dispatchKeyEvent', { type, key: name, code: name, ...(text && type === 'keyDown' && { text }), windowsVirtualKeyCode: { Tab: 9, Enter: 13, ArrowDown: 40 }[name] });
};
await browser.resize([1280, 860]);

// ---- A cluster to break: its buttons, and its count of writes. ----

const cluster = await startDev(kelson, '--ui');
const ask = caller(cluster.endpoints[0]);
const acknowledged = () => evaluate("Number(document.getElementById('acknowledged').textContent.replaceAll(',', ''))");
for (const [place, url] of Object.entries({ control: cluster.control, 'a member': `${cluster.endpoints[0]}/ui` })) {
  await show(url);
  expect(await shows('3 of 3 members healthy'), `${place}: not all members are well`);
  // The first is the one that the page came from.
  for (const [name, state, back] of [['Kill', 'down', 'Restart'], ['Pause', 'paused', 'Resume'], ['Isolate', 'isolated', 'Reconnect']]) {
    await press(name, '.member');
    expect(await holds(`document.querySelector('.member .reason').textContent === '${state}'`), `${place}: ${name} does nothing`);
    const before = await acknowledged();
    expect(await holds(`Number(document.getElementById('acknowledged').textContent.replaceAll(',', '')) > ${before}`), `${place}: no writes after ${name}`);
    expect(await shows('2 of 3 members healthy'), `${place}: after ${name} the page sees no members`);
    await press(back, '.member');
    expect(await shows('3 of 3 members healthy'), `${place}: ${back} does nothing`);
  }
  expect(await evaluate("document.getElementById('lost').textContent") === '0', `${place}: writes are lost`);
}

// ---- Keys, by keyboard, and who asks. ----

await Promise.all(Array.from({ length: 60 }, (_, at) => ask('kv/put', { key: base64(`/registry/pods/shop/web-${at}`), value: pod(`web-${at}`) })));
const { ID: lease } = await ask('lease/grant', { TTL: 3600 });
await ask('kv/put', { key: base64('/registry/leases/node-1'), value: base64('held'), lease });
await show(`${cluster.endpoints[0]}/ui`);
expect(await holds("document.querySelectorAll('#clients tbody tr').length > 0 && /\\d\\/s/.test(document.querySelector('#clients').textContent)"), 'no clients');
expect(await holds("document.querySelectorAll('#slowest tbody tr').length > 0"), 'no slowest requests');
expect(await shows('Last backup') && await shows('Last compaction'), 'no word of backups and compactions');
await key('/', '/');
await type('/registry/pods/');
await key('Enter', '\r');
expect(await shows('shop/web-1'), 'no keys are listed');
expect(await holds("document.querySelector('.tile') && /\\/registry\\/pods/.test(document.querySelector('#prefixes').textContent)"), 'no prefixes');
await evaluate("document.querySelector('#list button').focus()");
await key('ArrowDown');
await key('Enter', '\r');
expect(await shows('registry.example/web:1.4'), 'a Pod is not decoded');
// What is said of the first key comes after what is said of the second.
const chosen = await evaluate(`{
  const asked = fetch;
  let late = 1000;
  window.fetch = async (...call) => {
    const wait = late;
    late = 0;
    const answer = await asked(...call);
    if (wait) await new Promise((done) => setTimeout(done, wait));
    return answer;
  };
  const [first, second] = document.querySelectorAll('#list button');
  first.click();
  second.click();
  second.textContent;
}`);
await pause(2000);
expect(await holds(`document.querySelector('#detail h2').textContent === '${chosen}'`), 'a key is shown that was chosen before another');
await press('Watch');
// The page does not show when its watch has started.
for (let attempt = 0; attempt < 600 && !(await evaluate("document.querySelector('#changes').textContent")); attempt++) {
  await ask('kv/put', { key: base64('/registry/pods/shop/web-1'), value: pod('web-1') });
  await pause(100);
}
expect(await holds("document.querySelectorAll('#changes li').length > 0"), 'no changes are shown');
await show(`${cluster.endpoints[0]}/ui#/keys/100%`);
expect(await shows('3 of 3 members healthy'), 'an address that somebody typed ends the page');
await show(`${cluster.endpoints[0]}/ui#/leases`);
expect(await shows('3600 s'), 'no leases');
const longKey = `/long/${'x'.repeat(3000)}/end`;
await ask('kv/put', { key: base64(longKey), lease });
for (const [view, selector] of [['leases', '#granted td'], ['keys/%2Flong', '#list button']]) {
  await show(`${cluster.endpoints[0]}/ui#/${view}`);
  expect(await holds(`/x…x{1,48}.end/.test(document.querySelector('${selector}')?.textContent)`), `${view}: a long key is not shortened`);
}
await evaluate("document.querySelector('#list button').click()");
expect(await holds(`document.querySelector('#detail h2')?.textContent === '${longKey}'`), 'the detail view lacks the full key');
expect(await evaluate("document.querySelector('#detail h2').offsetHeight < 100"), 'a long key fills the detail view');
for (const view of ['status', 'keys', 'leases']) {
  await browser.resize([390, 844]);
  await show(`${cluster.endpoints[0]}/ui#/${view}`);
  await shows('members healthy');
  expect(await evaluate('document.documentElement.scrollWidth <= innerWidth'), `${view}: wider than a phone`);
}
cluster.process.kill();
await browser.resize([1280, 860]);

// ---- Users: each sees what he may. ----

const member = await startDev(kelson);
const alone = caller(member.endpoint);
await alone('kv/put', { key: base64('/shop/prices/1'), value: base64('9') });
await alone('kv/put', { key: base64('/secret/plans/1'), value: base64('x') });
for (const name of ['root', 'alice']) await alone('auth/user/add', { name, password: name });
await alone('auth/role/add', { name: 'shop' });
await alone('auth/role/grant', { name: 'shop', perm: { permType: 'READ', key: base64('/shop/'), range_end: base64('/shop0') } });
await alone('auth/user/grant', { user: 'root', role: 'root' });
await alone('auth/user/grant', { user: 'alice', role: 'shop' });
await alone('auth/enable');
await show(`${member.endpoint}/ui#/keys`);
for (const [name, sees, hidden] of [['alice', '/shop/prices', '/secret'], ['root', '/secret/plans', null]]) {
  expect(await shows('Log in to see this'), `${name}: nobody asks for a login`);
  expect(await holds("document.querySelector('#state.bad')?.textContent === 'not logged in'"), `${name}: the header looks healthy before login`);
  await evaluate("document.getElementById('user').focus()");
  await type(name);
  await key('Tab');
  await type(name);
  await key('Enter', '\r');
  expect(await holds(`document.querySelector('#prefixes').textContent.includes('${sees}')`), `${name} does not see ${sees}`);
  if (hidden) expect(!(await evaluate(`document.querySelector('#prefixes').textContent.includes('${hidden}')`)), `${name} sees ${hidden}`);
  await evaluate("location.hash = '#/status'");
  expect(await shows(name === 'root' ? 'web browser' : 'Log in as root'), `${name}: clients are shown to the wrong ones, or to nobody`);
  await evaluate("location.hash = '#/keys'; document.getElementById('who').click()");
  expect(await shows('You have logged out'), `${name} is not logged out`);
}
const staleToken = JSON.stringify({ code: 3, message: 'etcdserver: revision of auth store is old' });
expect(await evaluate(`import('/ui/ask.js').then(({ refusalOf }) => refusalOf(${staleToken}).code)`) === 16, 'a stale token does not prompt a login');

// ---- What it costs: the member's processor, and that of the page. ----

member.process.kill();
const directory = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
const quiet = await startDev(kelson, '--data-dir', directory);
const paints = [];
for (let time = 0; time < 15; time++) {
  await show(`${quiet.endpoint}/ui`);
  await shows('1 of 1 member healthy');
  paints.push(await evaluate('performance.getEntriesByName("first-contentful-paint")[0]?.startTime'));
}
paints.sort((a, b) => a - b);
console.log(`first paint: ${paints.map(Math.round).join(' ')} ms, half of them within ${Math.round(paints[7])}`);
/** Seconds of a process's processor time. */
const spent = () => readFileSync(`/proc/${quiet.process.pid}/stat`, 'utf8').split(') ')[1].split(' ').slice(11, 13).reduce((sum, ticks) => sum + Number(ticks), 0) / 100;
await tell('Performance.enable', { timeDomain: 'threadTicks' });
const worked = async () => (await tell('Performance.getMetrics')).metrics.find(({ name }) => name === 'TaskDuration').value;
async function costs() {
  const [before, began] = [spent(), await worked()];
  await pause(Number(measured) * 1000);
  return [spent() - before, (await worked()) - began].map((seconds) => `${((seconds / Number(measured)) * 100).toFixed(2)} %`);
}
const [withPage, page] = await costs();
await tell('Page.navigate', { url: 'about:blank' });
const [without] = await costs();
console.log(`of a core: the member ${withPage} with an open page and ${without} without one, the page itself ${page}`);
quiet.process.kill();
await browser.close();
rmSync(directory, { recursive: true, force: true });
console.log(failures.length ? failures.join('\n') : 'ok');
process.exitCode = failures.length ? 1 : 0;
