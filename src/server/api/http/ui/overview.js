// The panels with the findings of `kelson explain` and with the recent events. The member computes both.

import { at, here, page } from './ask.js';
import { age, make, rowsIn, timestamp } from './plots.js';

/** The member waits three seconds for each peer, and may first have to finish another page's request. */
const FINDINGS_TIMEOUT_MS = 10000;

/** The time of each unreachable member's last response, by hexadecimal ID. */
let lastResponses = {};

/** Returns a response or its `error`, or null if the page has changed to another member or user meanwhile. */
async function read(path, options) {
  const viewer = () => `${here()} ${sessionStorage.getItem('token')}`;
  const before = viewer();
  const response = await page(path, options).catch(({ code, message }) => ({ error: code === 404 ? 'This port or release does not report them.' : message }));
  return viewer() === before ? response : null;
}

export async function refreshFindings() {
  const response = await read('/debug/findings', { patience: FINDINGS_TIMEOUT_MS });
  if (!response) return;
  const note = (text) => make('li', { className: 'quiet' }, text);
  const itemsOf = (wanted, label) => response.findings.filter(({ severity }) => severity === wanted).map(({ summary, advice }) =>
    make('li', { className: wanted }, make('b', {}, `${label}: ${summary}`), make('p', {}, advice)));
  const items = [];
  if (response.findings) {
    items.push(...itemsOf('problem', 'Problem'));
    if (!items.length) items.push(make('li', {}, 'No problems found.'));
    items.push(...itemsOf('suggestion', 'Suggestion'));
    if (!response.includes_settings) items.push(note('Settings and disk space were not checked, because that needs the root role.'));
  } else {
    items.push(note(`Not checked: ${response.error ?? `${response.unavailable}. Run kelson explain.`}`));
  }
  // Replacing equal text would drop the selection of a user who is copying a command.
  if (items.map((item) => item.textContent).join('') !== at('findings').textContent) at('findings').replaceChildren(...items);
}

export async function refreshEvents() {
  const response = await read('/debug/events');
  if (!response) return;
  lastResponses = response.down_since_unix_seconds ?? {};
  const rows = (response.events ?? []).map(({ text, revision, unix_seconds: time }) => [text, String(revision), timestamp(time)]);
  rowsIn(at('recent'), ['', 'revision', 'time'], rows, response.error ?? 'No events.');
}

/** Says since when a member has been in `state`, or returns null if that is unknown. */
export function downSince(id, state) {
  const time = lastResponses[id];
  if (time === null) return 'no response since the serving member started';
  return time ? `${state} since ${timestamp(time)} (${age(Date.now() / 1000 - time)})` : null;
}
