// The view of one key: its versions and deletions, their values, diffs between them, and the command that restores one.

import { ask, at, page, Refusal } from './ask.js';
import { bytes, make } from './plots.js';
import { deletionsIn } from './replay.js';
import { advertisedUrl } from './status.js';
import { undoCommand } from './undo.js';
import { base64Of, bytesOf, formsOf, leaseId, mayNeedMember, nameOf } from './values.js';

const VERSIONS_PER_PAGE = 20;
const RENDER_TIMEOUT_MS = 30000;
/** A longer diff is shown without colours, which take one element per line. */
const COLOURED_LINES_MAX = 5000;
const LINE_CLASSES = { '+': 'added', '-': 'removed', '@': 'quiet' };
const COMPACTED = 'Older revisions have been compacted. kelson history --from reads them from a backup.';

/** Counts the user's choices, so that a late response cannot replace the view of a later choice. */
let choices = 0;

const note = (text) => make('p', { className: 'quiet' }, text);
const render = (request) => page('/debug/render', { method: 'POST', body: JSON.stringify(request), patience: RENDER_TIMEOUT_MS });

/**
 * Reads one page of versions and deletions, from `revision` backwards. `end` gives the reason if there are no older ones.
 * A version's `until` is the last revision at which it was current, or 0 if it still is.
 */
async function readVersions(key, revision) {
  const range = { key: base64Of(key) };
  const versions = [];
  try {
    while (versions.length < VERSIONS_PER_PAGE) {
      const { kvs, header } = await ask('kv/range', { ...range, revision: String(revision) });
      if (kvs) {
        versions.push({ value: '', ...kvs[0], until: revision });
        // The search for an earlier deletion replays the history, so it waits for the user to ask.
        if (kvs[0].version === '1') break;
      } else {
        const { latest, compacted } = await deletionsIn(range, 1, revision || BigInt(header.revision));
        if (!latest.length) return { versions, end: compacted ? COMPACTED : 'No older revisions.' };
        versions.push({ ...latest[0], isDeletion: true });
      }
      revision = BigInt(versions.at(-1).mod_revision) - 1n;
    }
  } catch (error) {
    if (!/compacted/.test(error.message)) throw error;
    return { versions, end: COMPACTED };
  }
  return { versions, end: null };
}

/** Returns the forms of a value as [name, text]. The raw forms of a possible Secret are left out until it is revealed. */
async function describe({ key, value }, isRevealed) {
  const content = bytesOf(value);
  if (!mayNeedMember(bytesOf(key), content)) return { forms: formsOf(content), isSensitive: false };
  try {
    const { yaml, is_secret: isSensitive } = await render({ key, value: { stored: value }, show_secrets: isRevealed });
    const raw = isSensitive && !isRevealed ? [] : formsOf(content);
    return { forms: yaml ? [['Kubernetes', yaml], ...raw] : raw, isSensitive };
  } catch (error) {
    const hidden = [['Kubernetes', `This value is hidden, because it may be a Secret and the member did not decode it: ${error.message}`]];
    return { forms: isRevealed ? formsOf(content) : hidden, isSensitive: true };
  }
}

/** Returns the lines of a diff from the older version to the newer one, in the given form. */
async function compare(pair, form, isRevealed) {
  const sorted = pair.toSorted((a, b) => Number(BigInt(a.mod_revision) - BigInt(b.mod_revision)));
  const [previous, value] = await Promise.all(sorted.map(async (version) => {
    const { forms } = await describe(version, isRevealed);
    const [name, text] = forms.find(([name]) => name === form) ?? forms[0];
    // Masked values are comparable only if one request decodes both objects.
    return name === 'Kubernetes' ? { stored: version.value } : { text };
  }));
  const { diff } = await render({ key: pair[0].key, previous, value, show_secrets: isRevealed });
  if (diff === null) return ['These values have too many lines to compare.'];
  if (!diff) return [pair[0].value === pair[1].value ? 'The values are identical.' : 'The values differ, but not in this form.'];
  const text = `From revision ${sorted[0].mod_revision} to ${sorted[1].mod_revision}:\n${diff}`;
  const lines = text.split(/(?<=\n)/);
  return lines.length > COLOURED_LINES_MAX ? [text] : lines.map((line) => make('span', { className: LINE_CLASSES[line[0]] ?? '' }, line));
}

function undoAdvice({ key, versions, selected }, text) {
  if (/^ {2}deletionTimestamp: /m.test(text)) return note('Kubernetes was already deleting this version. To restore the object, select an earlier one.');
  // A Namespace is deleted with its objects, and must be restored after them.
  const namespace = versions[0].isDeletion && /^\/registry\/namespaces\/([a-z\d-]+)$/.exec(nameOf(key))?.[1];
  const user = sessionStorage.getItem('token') && sessionStorage.getItem('user');
  const command = undoCommand(key, versions[selected].until, { endpoint: advertisedUrl(), user, namespace });
  if (!command) return note('A command line cannot name this key, because it contains a NUL byte. Run kelson undo on a shorter prefix.');
  return make('div', { className: 'undo' }, make('h3', {}, 'Restore this version'),
    note(`This command prints a plan for ${namespace ? 'the namespace and its objects' : 'this key only'}. Review the plan, then repeat the command with --apply.`),
    make('pre', {}, command));
}

function factsOf(version, successor) {
  return [
    `version ${version.version}`,
    `created at revision ${version.create_revision}`,
    successor?.isDeletion && `deleted at revision ${successor.mod_revision}`,
    bytes(atob(version.value).length),
    version.lease && `lease ${leaseId(version.lease)}`,
  ].filter(Boolean).join(' · ');
}

function labelOf({ mod_revision: revision, isDeletion, until }) {
  return isDeletion ? `deleted at revision ${revision}` : `revision ${revision}${until ? '' : ' (latest)'}`;
}

/** Returns the elements for a state of the view. Each control draws the view again with a changed state. */
async function elementsOf(view) {
  const { key, versions, selected, compared, isRevealed } = view;
  const version = versions[selected];
  const { forms, isSensitive } = await describe(version, isRevealed);
  const [form, text] = forms.find(([name]) => name === view.form) ?? forms[0];
  const content = compared < 0 ? [text] : await compare([versions[compared], version], form, isRevealed).catch((error) => [error.message]);

  const change = (changes) => draw(key, () => ({ ...view, ...changes }));
  const toggle = (name, isOn, changes) => make('button', { type: 'button', name, 'aria-pressed': String(isOn), onclick: () => change(changes) }, name);
  const menu = (name, label, first) => make('select', { name, 'aria-label': label, onchange: ({ target }) => change({ [name]: Number(target.value) }) },
    first, ...versions.map((one, index) => make('option', { value: index, selected: index === view[name], disabled: one.isDeletion }, labelOf(one))));
  const readOlder = async () => {
    const older = await readVersions(key, BigInt(versions.at(-1).mod_revision) - 1n);
    return { ...view, versions: [...versions, ...older.versions], end: older.end };
  };
  return [
    note(factsOf(version, versions[selected - 1])),
    make('div', { className: 'buttons' },
      menu('selected', 'Revision', null),
      menu('compared', 'Compare with', make('option', { value: -1 }, 'Compare with…')),
      ...forms.map(([name]) => toggle(name, name === form, { form: name })),
      isSensitive ? toggle('Show secret', isRevealed, { isRevealed: !isRevealed }) : null),
    make('pre', { tabIndex: 0 }, ...content),
    view.end ? note(view.end) : make('button', { type: 'button', name: 'older', onclick: () => draw(key, readOlder) }, 'Older revisions'),
    version.until ? undoAdvice(view, forms[0][1]) : '',
  ];
}

async function draw(key, loadView) {
  const choice = ++choices;
  let elements;
  try {
    elements = await elementsOf(await loadView());
  } catch (error) {
    elements = [note(error.message)];
  }
  if (choice !== choices) return;
  const focused = document.activeElement?.name;
  at('detail').replaceChildren(make('h2', { tabIndex: 0 }, nameOf(key)), ...elements);
  if (focused) at('detail').querySelector(`[name="${focused}"]`)?.focus();
}

/** Shows the last value that a key had up to `revision`, where 0 is the latest. */
export async function show(key, revision = 0n) {
  await draw(key, async () => {
    const { versions, end } = await readVersions(key, revision);
    const selected = versions.findIndex(({ isDeletion }) => !isDeletion);
    if (selected < 0) throw new Refusal(`This key ${versions.length ? `was ${labelOf(versions[0])}` : 'does not exist'}. ${end}`);
    return { key, versions, end, selected, compared: -1, form: null, isRevealed: false };
  });
  if (matchMedia('(max-width: 760px)').matches) at('detail').scrollIntoView({ block: 'start' });
}
