// Keys: what they take by prefix, what they hold and held, how they change, and which leases they hang on.

import { ask, at, complain, fetched, here, page, Refusal, refusalOf } from './ask.js';
import { bytes, count, make, mapIn, rowsIn, shorten } from './plots.js';
import { base64Of, bytesOf, encode, endOf, formsOf, nameOf } from './values.js';

const KEYS_MAX = 100;
const REVISIONS_MAX = 20;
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
  if (location.hash === hash) list();
  else location.hash = hash;
}

/** How often keys were listed, and one was shown. An answer is for the last question; those before it may come later. */
let [lists, shows] = [0, 0];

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
      const button = make('button', { type: 'button' }, make('span', {}, shorten(name.slice(0, common), 48)), shorten(name.slice(common)));
      button.addEventListener('click', () => {
        for (const other of at('list').querySelectorAll('[aria-current]')) other.removeAttribute('aria-current');
        button.setAttribute('aria-current', 'true');
        show(key);
      });
      return make('li', {}, button);
    });
    if (after) at('list').append(...entries);
    else at('list').replaceChildren(...entries);
    if (!after) at('count').textContent = Number(answer.count ?? 0).toLocaleString('en');
    at('more').hidden = !answer.more;
    at('more').onclick = () => list(keys.at(-1), typed);
    complain(null);
  } catch (error) {
    if (own !== lists) return;
    at('list').replaceChildren(make('li', { className: 'quiet' }, error.message));
  }
}

/** A key's newest value, and the revisions before it as far as they are kept. */
async function show(key) {
  const place = at('detail');
  const title = make('h2', { tabIndex: 0 }, nameOf(key));
  const own = ++shows;
  try {
    const revisions = await revisionsOf(key, 0);
    if (own !== shows) return;
    if (!revisions.found.length) throw new Refusal('This key no longer exists.');
    const [facts, forms, value] = [make('p', { className: 'quiet' }), make('div', { className: 'buttons' }), make('pre', { tabIndex: 0 })];
    const choice = make('select', { 'aria-label': 'Revision' });
    let form = null;
    const showRevision = () => {
      const kv = revisions.found[choice.selectedIndex];
      const content = bytesOf(kv.value);
      const lease = kv.lease && kv.lease !== '0' ? ` · lease ${hexOf(kv.lease)}` : '';
      facts.textContent = `version ${kv.version} · created at revision ${kv.create_revision} · ${bytes(content.length)}${lease}`;
      const all = formsOf(content);
      const shown = all.find(([name]) => name === form) ?? all[0];
      value.textContent = shown[1];
      forms.replaceChildren(choice, ...all.map(([name]) => {
        const button = make('button', { type: 'button', 'aria-pressed': String(name === shown[0]) }, name);
        button.addEventListener('click', () => {
          form = name;
          showRevision();
        });
        return button;
      }));
    };
    const fill = () => {
      const chosen = Math.max(0, choice.selectedIndex);
      choice.replaceChildren(...revisions.found.map(({ mod_revision: revision }, at) => make('option', {}, `revision ${revision}${at ? '' : ' (latest)'}`)));
      choice.selectedIndex = chosen;
    };
    const end = make('p', { className: 'quiet' });
    const older = make('button', { type: 'button' }, 'Older revisions');
    const showEnd = () => {
      end.textContent = revisions.end ?? '';
      older.hidden = revisions.end !== null;
    };
    older.addEventListener('click', async () => {
      try {
        const more = await revisionsOf(key, Number(revisions.found.at(-1).mod_revision) - 1);
        revisions.found.push(...more.found);
        revisions.end = more.end;
        fill();
        showEnd();
      } catch (error) {
        end.textContent = error.message;
      }
    });
    choice.addEventListener('change', showRevision);
    fill();
    showRevision();
    showEnd();
    place.replaceChildren(title, facts, forms, value, end, older);
  } catch (error) {
    if (own !== shows) return;
    place.replaceChildren(title, make('p', { className: 'quiet' }, error.message));
  }
  if (matchMedia('(max-width: 760px)').matches) place.scrollIntoView({ block: 'start' });
}

/** Up to `REVISIONS_MAX` states of a key from a revision back, the newest first, and why there are no more. */
async function revisionsOf(key, revision) {
  const found = [];
  while (found.length < REVISIONS_MAX) {
    let answer;
    try {
      answer = await ask('kv/range', { key: base64Of(key), revision: String(revision) });
    } catch (error) {
      if (!/compacted/.test(error.message)) throw error;
      return { found, end: 'Older revisions have been compacted.' };
    }
    const kv = answer.kvs?.[0];
    if (!kv) return { found, end: found.length ? 'No older revisions.' : 'Key not found.' };
    found.push(kv);
    if (kv.version === '1') return { found, end: `The key was created at revision ${kv.create_revision}.` };
    revision = Number(kv.mod_revision) - 1;
  }
  return { found, end: null };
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
    const body = JSON.stringify({ create_request: rangeOf(prefix()) });
    const response = await fetched(`${here()}/v3/watch`, { method: 'POST', body, signal: abort.signal });
    let rest = '';
    for await (const text of textsOf(response.body)) {
      const lines = (rest + text).split('\n');
      rest = lines.pop();
      for (const line of lines.filter(Boolean)) {
        const { result, error } = JSON.parse(line);
        if (error) throw refusalOf(error, sessionStorage.getItem('token'));
        if (result.canceled) throw new Refusal(result.cancel_reason || 'The member cancelled the watch.');
        waiting.push(...(result.events ?? []));
        if (waiting.length > EVENTS_MAX * 2) {
          seen += waiting.length - EVENTS_MAX;
          waiting = waiting.slice(-EVENTS_MAX);
        }
      }
    }
    throw new Refusal('The watch stream was closed.');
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

async function* textsOf(stream) {
  const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
  for (let read = await reader.read(); !read.done; read = await reader.read()) yield read.value;
}

function entryOf({ type, kv }) {
  const key = bytesOf(kv.key);
  const isDelete = type === 'DELETE';
  const name = make('a', { href: '#' }, shorten(nameOf(key)));
  name.addEventListener('click', (event) => {
    event.preventDefault();
    show(key);
  });
  const preview = isDelete ? '' : formsOf(bytesOf(kv.value).subarray(0, 400))[0][1].replace(/\s+/g, ' ').slice(0, 200);
  return make('li', {}, make('span', { className: 'quiet' }, kv.mod_revision), make('span', { className: isDelete ? 'delete' : '' }, isDelete ? 'delete' : 'put'),
    make('span', {}, name), make('span', { className: 'quiet' }, preview));
}

export const endWatch = () => watching?.abort();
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

const hexOf = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);

export async function lookAtLeases() {
  try {
    const leases = (await ask('lease/leases')).leases ?? [];
    const shown = await Promise.all(leases.slice(0, LEASES_MAX).map(({ ID }) => ask('lease/timetolive', { ID, keys: true })));
    at('leased').textContent = leases.length > LEASES_MAX ? `first ${LEASES_MAX} of ${count(leases.length)}` : leases.length;
    rowsIn(at('granted'), ['keys', 'ID', 'TTL', 'remaining'], shown.map(({ ID, TTL, grantedTTL, keys }) => {
      const names = (keys ?? []).slice(0, 5).map((key) => shorten(nameOf(bytesOf(key)), 48)).join(', ');
      const more = (keys ?? []).length > 5 ? ` and ${keys.length - 5} more` : '';
      return [names + more || 'none', hexOf(ID), `${grantedTTL ?? 0} s`, Number(TTL ?? 0) < 0 ? 'expired' : `${TTL ?? 0} s`];
    }), 'No leases.');
  } catch (error) {
    at('leased').textContent = '';
    rowsIn(at('granted'), [], [], error.message);
  }
}
