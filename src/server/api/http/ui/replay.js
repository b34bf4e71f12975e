// Reads watch streams from the JSON gateway, and replays the retained history to find deleted keys.

import { fetched, here, noteAccess, Refusal, refusalOf } from './ask.js';

const SEARCH_TIMEOUT_MS = 60000;
/** The first attempt learns the compaction revision, and another compaction may interrupt the second. */
const ATTEMPTS_MAX = 3;

async function* textsOf(stream) {
  const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
  for (let read = await reader.read(); !read.done; read = await reader.read()) yield read.value;
}

/** Yields the responses to `requests`. Throws when the watch ends for any reason but a compaction. */
export async function* watchResponses(requests, signal) {
  const token = sessionStorage.getItem('token');
  const body = requests.map((request) => JSON.stringify(request)).join('\n');
  const response = await fetched(`${here()}/v3/watch`, { method: 'POST', body, signal });
  let rest = '';
  for await (const text of textsOf(response.body)) {
    const lines = (rest + text).split('\n');
    rest = lines.pop();
    for (const line of lines.filter(Boolean)) {
      const { result, error } = JSON.parse(line);
      if (error) throw refusalOf(error, token);
      if (result.canceled && !result.compact_revision) throw refusalOf({ message: result.cancel_reason || 'The member cancelled the watch.' }, token);
      if (result.created) noteAccess('watch', requests[0].create_request);
      yield result;
    }
  }
  throw new Refusal('The watch stream was closed.');
}

/**
 * Finds the deletions in `range` up to the revision `until`, where 0 is the latest. Returns the `latest` of them, newest first,
 * their `total`, and the revision before which the history is `compacted`, if it is.
 */
export async function deletionsIn(range, limit, until = 0n) {
  const abort = new AbortController();
  const timer = setTimeout(() => abort.abort(new Refusal('The search timed out. Use kelson history.')), SEARCH_TIMEOUT_MS);
  let compacted = null;
  try {
    for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
      const create = { ...range, start_revision: compacted ?? 1, filters: ['NOPUT'], fragment: true };
      let latest = [];
      let total = 0;
      // The member responds to the progress request after it has sent all earlier events.
      for await (const result of watchResponses([{ create_request: create }, { progress_request: {} }], abort.signal)) {
        if (result.compact_revision) {
          compacted = result.compact_revision;
          break;
        }
        if (result.watch_id === '-1') return { latest: latest.reverse(), total, compacted };
        const deletions = (result.events ?? []).map(({ kv }) => kv).filter((kv) => !until || BigInt(kv.mod_revision) <= until);
        total += deletions.length;
        latest = latest.concat(deletions).slice(-limit);
      }
    }
    throw new Refusal('Compactions interrupted the search. Try again.');
  } catch (error) {
    throw abort.signal.reason ?? error;
  } finally {
    clearTimeout(timer);
    abort.abort();
  }
}
