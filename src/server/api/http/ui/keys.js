// Keys: what they take by prefix, what they hold and held, how they change, and which leases they hang on.

import { ask, at, complain, page, Refusal, remember } from './ask.js';
import { show } from './detail.js';
import { bytes, count, make, mapIn, rowsIn, shorten } from './plots.js';
import { deletionsIn, watchResponses } from './replay.js';
import { base64Of, bytesOf, endOf, keyOf, leaseId, mayNeedMember, nameOf } from './values.js';

const KEYS_MAX = 100;
const EVENTS_MAX = 200;
const LEASES_MAX = 50;
const ROWS_MAX = 50;
const PREVIEW_BYTES_MAX = 200;

// ---- By prefix. ----

/** The columns of the usage table: the heading, the value to sort by, and its format. */
const COLUMNS = [
  ['key or prefix', 'name'],
  ['live size', 'live_bytes', bytes],
  ['history', 'history_bytes', bytes],
  ['keys', 'keys', count],
  ['writes/s', 'writes_per_second', count],
  ['watchers', 'watchers', count],
  ['last manager', 'manager', (name) => shorten(name, 32)],
];

/** The last response of `/debug/usage`. */
let usage = null;
/** The member sorts by the sum of live size and history. */
let order = { field: null, sign: -1 };

export async function lookAtPrefixes() {
  try {
    usage = await page(`/debug/usage?limit=${ROWS_MAX}`, { patience: 30000 });
  } catch (error) {
    usage = null;
    at('map').classList.add('empty');
    at('map').replaceChildren(make('p', { className: 'quiet' }, error.message));
    return;
  }
  showUsage();
  if (JSON.stringify(usage.readable) === JSON.stringify(readable)) return;
  readable = usage.readable;
  list();
}

function usageRows() {
  const keys = usage.rows.map(({ key }) => atob(key));
  return usage.rows.map((row, index) => {
    const key = bytesOf(row.key);
    const name = nameOf(key);
    const hasRowsUnder = keys.some((other, number) => number !== index && other.startsWith(keys[index]));
    const kind = !row.is_prefix ? 'key' : hasRowsUnder ? 'prefix, without the rows under it' : 'prefix';
    const choose = () => {
      goTo(name);
      if (!row.is_prefix) show(key);
    };
    return { ...row, name: name || '(all keys)', kind, choose };
  });
}

export function showUsage() {
  if (!usage) return;
  const rows = usageRows();
  const rest = Object.values(usage.other).some(Boolean) ? [{ ...usage.other, name: 'Everything else', kind: 'not listed, so this table is incomplete' }] : [];
  mapIn(at('map'), [...rows, ...rest].map((row) => ({ ...row, bytes: row.live_bytes + row.history_bytes, rate: row.writes_per_second })));
  const { field, sign } = order;
  if (field) rows.sort((a, b) => sign * ((a[field] ?? '') < (b[field] ?? '') ? -1 : Number((a[field] ?? '') > (b[field] ?? ''))));
  const heads = COLUMNS.map(([heading, own]) => make('button', { type: 'button', name: own, title: 'Sort by this column', onclick: () => {
    order = { field: own, sign: own === field ? -sign : ['name', 'manager'].includes(own) ? 1 : -1 };
    showUsage();
  } }, own === field ? `${heading} ${sign > 0 ? '↑' : '↓'}` : heading));
  rowsIn(at('prefixes'), heads, [...rows, ...rest].map((row) => [
    [row.choose ? make('button', { type: 'button', title: row.name, onclick: row.choose }, shorten(row.name)) : row.name, row.kind],
    ...COLUMNS.slice(1).map(([, own, format]) => ((row[own] ?? null) === null ? '–' : format(row[own])))]), '');
}

// ---- The ranges that a user may read. ----

/** Null if the user may read all keys, or until the member has reported the ranges. */
let readable = null;
/** The index of the range that the user chose. */
let chosen = 0;
/** Sorts after every key, in strings with one byte per character. */
const NO_END = '\u0100';

function boundsOf({ key, range_end: end }) {
  if (!end) return [atob(key), `${atob(key)}\0`];
  return [atob(key), end === 'AA==' ? NO_END : atob(end)];
}

function labelOf({ key, range_end: end }) {
  const name = (base64) => shorten(nameOf(bytesOf(base64)), 48);
  if (!end || atob(end) === `${atob(key)}\0`) return `key ${name(key)}`;
  if (end === base64Of(endOf(bytesOf(key)))) return `prefix ${name(key)}`;
  return end === 'AA==' ? `from ${name(key)}` : `from ${name(key)} to before ${name(end)}`;
}

/** Narrows a range to one that the user may read, if it overlaps any, and shows which one that is. */
function narrowed(range) {
  const [start, end] = boundsOf(range);
  const overlaps = (readable ?? []).map(boundsOf).map(([from, to]) => [from > start ? from : start, to < end ? to : end]);
  const used = [chosen, ...overlaps.keys()].find((index) => overlaps[index]?.[0] < overlaps[index]?.[1]);
  const buttons = (readable ?? []).map((one, index) => make('button', { type: 'button', 'aria-pressed': String(index === used), onclick: () => {
    chosen = index;
    goTo('');
  } }, labelOf(one)));
  const focused = [...at('readable').children].indexOf(document.activeElement);
  at('readable').replaceChildren(...buttons, buttons.length ? '' : 'none');
  at('readable').children[focused]?.focus();
  at('scope').hidden = !readable;
  if (used === undefined) return range;
  const [from, to] = overlaps[used];
  return { key: btoa(from), range_end: to === NO_END ? 'AA==' : btoa(to) };
}

// ---- Listing and reading. ----

const prefix = () => keyOf(at('prefix').value);

/** The range of the keys with a prefix, as far as the user may read them. */
function rangeOf(start) {
  return narrowed(start.length ? { key: base64Of(start), range_end: base64Of(endOf(start)) } : { key: 'AA==', range_end: 'AA==' });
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
  const range = rangeOf(keyOf(typed));
  remember({ prefix: typed });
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
    if (!after && !keys.length && typed) at('list').append(keyEntry(keyOf(typed), 0n, 'No keys. Look for a deleted key with this name'));
    if (!after) at('count').textContent = Number(answer.count ?? 0).toLocaleString('en');
    at('more').hidden = !answer.more;
    at('more').onclick = () => list(keys.at(-1), typed);
    complain(null);
  } catch (error) {
    if (own !== lists) return;
    at('count').textContent = '';
    at('more').hidden = true;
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
  const button = make('button', { type: 'button', title: nameOf(key) }, ...label);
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
  const name = nameOf(prefix()) || (readable ? 'the selected range' : 'all keys');
  at('watched').textContent = `for ${shorten(name)}: none yet`;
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
  const isShown = value.length <= PREVIEW_BYTES_MAX && !(value.length && mayNeedMember(key, value));
  const preview = isShown ? nameOf(value) : make('i', {}, `${bytes(value.length)}, not shown`);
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

const LEASES_DENIED = 'Some leases have keys that your roles do not let you read, so the member does not list any. In Keys, select a key to see its lease.';

export async function lookAtLeases() {
  try {
    const leases = (await ask('lease/leases')).leases ?? [];
    const shown = await Promise.all(leases.slice(0, LEASES_MAX).map(({ ID }) => ask('lease/timetolive', { ID, keys: true })));
    at('leased').textContent = leases.length > LEASES_MAX ? `first ${LEASES_MAX} of ${count(leases.length)}` : leases.length;
    rowsIn(at('granted'), ['keys', 'ID', 'TTL', 'remaining'], shown.map(({ ID, TTL, grantedTTL, keys }) => {
      const names = (keys ?? []).slice(0, 5).map((key) => shorten(nameOf(bytesOf(key)), 48)).join('\n');
      const more = (keys ?? []).length > 5 ? `and ${keys.length - 5} more` : '';
      return [[names, names ? more : 'no keys'], leaseId(ID), `${grantedTTL ?? 0} s`, Number(TTL ?? 0) < 0 ? 'expired' : `${TTL ?? 0} s`];
    }), 'No leases.');
  } catch (error) {
    at('leased').textContent = '';
    rowsIn(at('granted'), [], [], error.code === 7 ? LEASES_DENIED : error.message);
  }
}
