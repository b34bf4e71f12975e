// The steps of the browser tests that use `node:test`: a user's actions on the page, and a client's calls to a member.

import assert from 'node:assert/strict';
import { after } from 'node:test';
import { open, pause } from './browser.mjs';

export const [kelson = 'target/debug/kelson'] = process.argv.slice(2);
const ATTEMPTS_MAX = 600;

export const base64 = (content) => Buffer.from(content).toString('base64');

/** Returns a function that calls a member's JSON gateway. */
export const gateway = (endpoint) => async (path, request = {}) => {
  const response = await fetch(`${endpoint}/v3/${path}`, { method: 'POST', body: JSON.stringify(request) });
  const text = await response.text();
  assert(response.ok, `${path}: ${text}`);
  return JSON.parse(text);
};

/** Repeats `attempt` until it does not throw, and returns its result. */
export async function eventually(attempt) {
  for (let left = ATTEMPTS_MAX; ; left--) {
    try {
      return await attempt();
    } catch (error) {
      if (!left) throw error;
    }
    await pause(100);
  }
}

/** Enables authentication. Each user's password is their name, and `readers` maps a user to the ranges that they may read. */
export async function enableAuthentication(call, readers = {}) {
  for (const [name, ranges] of Object.entries({ root: [], ...readers })) {
    await call('auth/user/add', { name, password: name });
    await call('auth/role/add', { name });
    await call('auth/user/grant', { user: name, role: name });
    for (const [key, end = ''] of ranges) await call('auth/role/grant', { name, perm: { permType: 'READ', key: base64(key), range_end: base64(end) } });
  }
  await call('auth/enable');
}

/** Opens a browser, which closes after the last test. A script error fails the run. */
export async function openPage(flags = []) {
  const scriptErrors = [];
  const browser = await open(scriptErrors, undefined, flags);
  after(async () => {
    await browser.close();
    assert.deepEqual(scriptErrors, []);
  });
  await browser.resize([1280, 900]);
  const { evaluate, tell } = browser;
  const all = (selector) => `[...document.querySelectorAll(${JSON.stringify(selector)})].filter((element) => element.checkVisibility())`;
  /** The rendered text of each visible element. */
  const texts = (selector) => evaluate(`${all(selector)}.map((element) => element.innerText)`);
  const text = async (selector) => (await texts(selector)).join('\n');
  const click = (selector, label = '') => eventually(() => evaluate(`{
    const element = ${all(selector)}.find((element) => element.textContent.startsWith(${JSON.stringify(label)}));
    element.focus();
    element.click();
  }`));
  const shows = (selector, pattern) => eventually(async () => assert.match(await text(selector), pattern));
  return {
    ...browser, texts, text, click, shows,
    lists: (selector, expected) => eventually(async () => assert.deepEqual(await texts(selector), expected)),
    /** Skips the rest of the page's polling intervals. */
    refresh: () => evaluate("import('/ui/ask.js').then(({ again }) => again())"),
    async visit(url) {
      await tell('Page.navigate', { url: 'about:blank' });
      await tell('Page.navigate', { url });
    },
    async reload() {
      await evaluate('globalThis.isOldPage = true');
      await tell('Page.reload');
      await eventually(async () => assert(await evaluate('!globalThis.isOldPage')));
    },
    async logIn(name, password = name) {
      await shows('#login', /Log in/);
      await evaluate(`user.value = '${name}'; password.value = '${password}'; login.requestSubmit()`);
    },
  };
}
