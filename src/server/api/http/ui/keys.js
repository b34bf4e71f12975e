// Keys: what they take by prefix, what they hold and held, how they change, and which leases they hang on.

import { ask, at, complain, here, page, Refusal } from './ask.js';
import { show } from './detail.js';
import { bytes, count, make, mapIn, rowsIn, shorten } from './plots.js';
import { deletionsIn, watchResponses } from './replay.js';
import { base64Of, bytesOf, encode, endOf, formsOf, leaseId, mayNeedMember, nameOf } from './values.js';

const KEYS_MAX = 100;
const EVENTS_MAX = 200;
const LEASES_MAX = 50;
const ROWS_MAX = 50;
/** Writes are counted some seconds behind, so that a rate is over at least so many. */
const LOOKS_MAX = 4;

// ---- By prefix. ----

/** When prefixes were looked at, and what had been written by then. */
let looks = [];
let lookedAt = null;

export async function lookAtPrefixes() {
  let prefixes;
  try {
    prefixes = await page('/debug/prefixes');
  } catch (error) {
    at('map').classList.add('empty');
    at('map').replaceChildren(make('p', { className: 'quiet' }, error.message));
    return;
  }
  if (lookedAt !== here()) [looks, lookedAt] = [[], here()];
  const [first] = looks;
  const now = performance.now();
  for (const one of prefixes) one.rate = first?.writes.has(one.prefix) ? Math.max(0, one.writes - first.writes.get(one.prefix)) / ((now - first.at) / 1000) : 0;
  looks = [...looks, { at: now, writes: new Map(prefixes.map(({ prefix, writes }) => [prefix, writes])) }].slice(-LOOKS_MAX);
  const choose = (prefix) => goTo(prefix && `${prefix}/`);
  mapIn(at('map'), prefixes, choose);
  if (!prefixes.length) at('map').replaceChildren(make('p', { className: 'quiet' }, sessionStorage.getItem('token') ? 'Your roles do not grant read access to any complete prefix.' : 'No keys.'));
  rowsIn(at('prefixes'), ['prefix', 'size', 'keys', 'writes', 'watchers'], prefixes.slice(0, ROWS_MAX).map((one) => [
    make('button', { type: 'button', onclick: () => choose(one.prefix) }, shorten(one.prefix, 48) || '(no prefix)'),
    bytes(one.bytes), count(one.keys), `${count(one.rate)}/s`, count(one.watchers)]), '');
}

// ---- Listing and reading. ----

const prefix = () => encode(at('prefix').value);

/** The range of all keys with a prefix. */
function rangeOf(start) {
  return start.length ? { key: base64Of(start), range_end: base64Of(endOf(start)) } : { key: 'AA==', range_end: 'AA==' };
}

function goTo(text) {
  const hash = `#/keys/${encodeURIComponent(text)}`;
  // The browser's history outlives a session, so it gets no key of a user who is logged in.
  if (location.hash === hash || sessionStorage.getItem('token')) {
    at('prefix').value = text;
    list();
  } else location.hash = hash;
}

/** How often keys were listed. An answer is for the last question; those before it may come later. */
let lists = 0;

/** Lists keys from the beginning of the prefix, or goes on behind `after`. */
export async function list(after = null, typed = at('prefix').value) {
  const range = rangeOf(encode(typed));
  if (after) range.key = base64Of(new Uint8Array([...after, 0]));
  const own = ++lists;
  try {
    const answer = await ask('kv/range', { ...range, keys_only: true, limit: KEYS_MAX }, { patience: 30000 });
    if (own !== lists) return;
    const keys = (answer.kvs ?? []).map(({ key }) => bytesOf(key));
    const entries = keys.map((key) => {
      const name = nameOf(key);
      // What they have in common is no news.
      const common = name.startsWith(typed) ? typed.length : 0;
      return keyEntry(key, 0n, make('span', {}, shorten(name.slice(0, common), 48)), shorten(name.slice(common)));
    });
    if (after) at('list').append(...entries);
    else at('list').replaceChildren(...entries);
    if (!after && !keys.length && typed) at('list').append(keyEntry(encode(typed), 0n, 'No keys. Look for a deleted key with this name'));
    if (!after) at('count').textContent = Number(answer.count ?? 0).toLocaleString('en');
    at('more').hidden = !answer.more;
    at('more').onclick = () => list(keys.at(-1), typed);
    complain(null);
  } catch (error) {
    if (own !== lists) return;
    at('list').replaceChildren(make('li', { className: 'quiet' }, error.message));
  }
}

/** Lists the latest deletions under the prefix. */
async function listDeleted() {
  const own = ++lists;
  const tell = (text) => make('li', { className: 'quiet' }, text);
  at('list').replaceChildren(tell('Searching the history…'));
  at('count').textContent = '';
  at('more').hidden = true;
  try {
    const { latest, total, compacted } = await deletionsIn(rangeOf(prefix()), KEYS_MAX);
    if (own !== lists) return;
    at('count').textContent = `deletions: ${total > latest.length ? `the latest ${latest.length} of ` : ''}${count(total)}`;
    at('list').replaceChildren(...latest.map(({ key, mod_revision: revision }) =>
      keyEntry(bytesOf(key), BigInt(revision), shorten(nameOf(bytesOf(key))), make('span', {}, ` at revision ${revision}`))));
    if (compacted) at('list').append(tell(`Deletions before revision ${compacted} have been compacted.`));
  } catch (error) {
    if (own === lists) at('list').replaceChildren(tell(error.message));
  }
}

function keyEntry(key, revision, ...label) {
  const button = make('button', { type: 'button' }, ...label);
  button.addEventListener('click', () => {
    for (const other of at('list').querySelectorAll('[aria-current]')) other.removeAttribute('aria-current');
    button.setAttribute('aria-current', 'true');
    show(key, revision);
  });
  return make('li', {}, button);
}

// ---- Changes as they happen. ----

let watching = null;

async function watch() {
  const abort = new AbortController();
  watching = abort;
  at('live').setAttribute('aria-pressed', 'true');
  at('live').textContent = 'Stop';
  at('events').hidden = false;
  at('changes').replaceChildren();
  at('watched').textContent = `for ${shorten(at('prefix').value) || 'all keys'}: none yet`;
  const name = at('prefix').value || 'all keys';
  let waiting = [];
  let seen = 0;
  // At most four times a second, however much there is.
  const drawing = setInterval(() => {
    if (!waiting.length || document.hidden) return;
    seen += waiting.length;
    at('changes').prepend(...waiting.slice(-EVENTS_MAX).reverse().map(entryOf));
    while (at('changes').children.length > EVENTS_MAX) at('changes').lastChild.remove();
    at('watched').textContent = `for ${shorten(name)}: ${count(seen)}`;
    waiting = [];
  }, 250);
  try {
    for await (const result of watchResponses([{ create_request: rangeOf(prefix()) }], abort.signal)) {
      if (result.canceled) throw new Refusal('The watch fell behind a compaction.');
      waiting = waiting.concat(result.events ?? []);
      if (waiting.length > EVENTS_MAX * 2) {
        seen += waiting.length - EVENTS_MAX;
        waiting = waiting.slice(-EVENTS_MAX);
      }
    }
  } catch (error) {
    if (!abort.signal.aborted) at('watched').textContent = error.message;
  } finally {
    clearInterval(drawing);
    abort.abort();
    if (watching === abort) {
      watching = null;
      at('live').setAttribute('aria-pressed', 'false');
      at('live').textContent = 'Watch';
    }
  }
}

function entryOf({ type, kv }) {
  const key = bytesOf(kv.key);
  const isDelete = type === 'DELETE';
  const name = make('a', { href: '#' }, shorten(nameOf(key)));
  name.addEventListener('click', (event) => {
    event.preventDefault();
    show(key);
  });
  const value = bytesOf(kv.value);
  const preview = value.length && mayNeedMember(key, value) ? bytes(value.length) : formsOf(value.subarray(0, 400))[0][1].replace(/\s+/g, ' ').slice(0, 200);
  return make('li', {}, make('span', { className: 'quiet' }, kv.mod_revision), make('span', { className: isDelete ? 'delete' : '' }, isDelete ? 'delete' : 'put'),
    make('span', {}, name), make('span', { className: 'quiet' }, preview));
}

export const endWatch = () => watching?.abort();
at('deleted').addEventListener('click', listDeleted);
at('live').addEventListener('click', () => {
  if (watching) endWatch();
  else watch();
});
at('list').addEventListener('keydown', (event) => {
  const next = { ArrowDown: 'nextElementSibling', ArrowUp: 'previousElementSibling' }[event.key];
  const entry = next && event.target.closest('li')?.[next];
  if (!entry) return;
  event.preventDefault();
  entry.querySelector('button').focus();
});
at('search').addEventListener('submit', (event) => {
  event.preventDefault();
  goTo(at('prefix').value);
});

// ---- Leases. ----

export async function lookAtLeases() {
  try {
    const leases = (await ask('lease/leases')).leases ?? [];
    const shown = await Promise.all(leases.slice(0, LEASES_MAX).map(({ ID }) => ask('lease/timetolive', { ID, keys: true })));
    at('leased').textContent = leases.length > LEASES_MAX ? `first ${LEASES_MAX} of ${count(leases.length)}` : leases.length;
    rowsIn(at('granted'), ['keys', 'ID', 'TTL', 'remaining'], shown.map(({ ID, TTL, grantedTTL, keys }) => {
      const names = (keys ?? []).slice(0, 5).map((key) => shorten(nameOf(bytesOf(key)), 48)).join(', ');
      const more = (keys ?? []).length > 5 ? ` and ${keys.length - 5} more` : '';
      return [names + more || 'none', leaseId(ID), `${grantedTTL ?? 0} s`, Number(TTL ?? 0) < 0 ? 'expired' : `${TTL ?? 0} s`];
    }), 'No leases.');
  } catch (error) {
    at('leased').textContent = '';
    rowsIn(at('granted'), [], [], error.message);
  }
}
