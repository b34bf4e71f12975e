// The view of one key: its versions and deletions, their values, diffs between them, and the command that restores one.

import { ask, at, page, Refusal, remember } from './ask.js';
import { bytes, make } from './plots.js';
import { deletionsIn } from './replay.js';
import { advertisedUrl } from './status.js';
import { undoCommand } from './undo.js';
import { base64Of, bytesOf, escaped, formsOf, HEX_BYTES_MAX, INVISIBLE, isChangedByParsing, leaseId, mayNeedMember, nameOf } from './values.js';

const VERSIONS_PER_PAGE = 20;
const RENDER_TIMEOUT_MS = 30000;
/** A longer diff is shown without colours, which take one element per line. */
const COLOURED_LINES_MAX = 5000;
const LINE_CLASSES = { '+': 'added', '-': 'removed', '@': 'quiet' };
const COMPACTED = 'Older revisions have been compacted. kelson history --from reads them from a backup.';
const FORM_NOTES = {
  Kubernetes: 'Decoded as by kubectl: the fields are sorted, and managedFields is left out.',
  Hex: `At most the first ${HEX_BYTES_MAX / 1024} KiB are shown and compared.`,
};

/** Counts the user's choices, so that a late response cannot replace the view of a later choice. */
let choices = 0;

const note = (text) => make('p', { className: 'quiet' }, text);
const render = (request) => page('/debug/render', { method: 'POST', body: JSON.stringify(request), patience: RENDER_TIMEOUT_MS });

/** Returns the text with its invisible characters as highlighted escapes. */
function marked(text) {
  const fragment = document.createDocumentFragment();
  text.split(INVISIBLE).forEach((run, index) => fragment.append(index % 2 ? make('mark', {}, escaped(run)) : run));
  return fragment;
}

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
  const hidden = (reason) => [['Hidden', `This value is hidden, because it may be a Secret and ${reason}`]];
  try {
    const { yaml, is_secret: isSensitive } = await render({ key, value: { stored: value }, show_secrets: isRevealed });
    const decoded = yaml && !isChangedByParsing(content) ? [['Kubernetes', yaml]] : [];
    if (!isSensitive || isRevealed) return { forms: [...decoded, ...formsOf(content)], isSensitive };
    return { forms: decoded.length ? decoded : hidden('masking would change its numbers or names.'), isSensitive };
  } catch (error) {
    return { forms: isRevealed ? formsOf(content) : hidden(`the member did not decode it: ${error.message}`), isSensitive: true };
  }
}

/** Returns the lines of a diff from the older version to the newer one, in the given form if both have it. */
async function compare(pair, form, isRevealed) {
  const sorted = pair.toSorted((a, b) => Number(BigInt(a.mod_revision) - BigInt(b.mod_revision)));
  const described = await Promise.all(sorted.map(async (version) => new Map((await describe(version, isRevealed)).forms)));
  const common = [form, ...described[0].keys()].find((name) => described.every((forms) => forms.has(name)));
  if (!common || common === 'Hidden') return ['These values cannot be compared while a possible Secret is masked. Select that version, and press Show secret.'];
  // Masked values are comparable only if one request decodes both objects.
  const [previous, value] = sorted.map((version, index) => (common === 'Kubernetes' ? { stored: version.value } : { text: described[index].get(common) }));
  const { diff } = await render({ key: pair[0].key, previous, value, show_secrets: isRevealed });
  if (diff === null) return ['These values have too many lines to compare.'];
  if (!diff) return [pair[0].value === pair[1].value ? 'The values are identical.' : `The values differ, but not in the ${common} form.`];
  const text = `From revision ${sorted[0].mod_revision} to ${sorted[1].mod_revision}, in the ${common} form:\n${diff}`;
  const lines = text.split(/(?<=\n)/);
  return lines.length > COLOURED_LINES_MAX ? [marked(text)] : lines.map((line) => make('span', { className: LINE_CLASSES[line[0]] ?? '' }, marked(line)));
}

/** Returns the reason why `kelson undo` would not restore a version, or null. */
async function obstacleTo(version, newest, text) {
  if (/^(?: {2}deletionTimestamp: | {4}"deletionTimestamp": ")/m.test(text)) return 'Kubernetes was already deleting this version. To restore the object, select an earlier one.';
  if (newest.until === 0n && newest.value === version.value && newest.lease === version.lease) return 'This version equals the latest one, so there is nothing to restore.';
  if (!version.lease) return null;
  const lease = `its lease ${leaseId(version.lease)}`;
  return ask('lease/timetolive', { ID: version.lease }).then(
    ({ TTL }) => (TTL === '-1' ? `This version cannot be restored, because ${lease} has expired or was revoked.` : null),
    ({ message }) => `This version can be restored only while ${lease} exists, which could not be checked: ${message}`);
}

async function undoAdvice({ key, versions, selected }, text) {
  const obstacle = await obstacleTo(versions[selected], versions[0], text);
  if (obstacle) return note(obstacle);
  // A Namespace is deleted with its objects, and must be restored after them.
  const namespace = versions[0].isDeletion && /^\/registry\/namespaces\/([a-z\d-]+)$/.exec(nameOf(key))?.[1];
  const user = sessionStorage.getItem('token') && sessionStorage.getItem('user');
  const command = undoCommand(key, versions[selected].until, { endpoint: advertisedUrl(), user, namespace });
  if (!command) return note('A command line cannot name this key, because it contains a NUL byte. Run kelson undo on a shorter prefix.');
  return make('div', { className: 'undo' }, make('h3', {}, 'Restore this version'),
    note(`This command prints a plan for ${namespace ? 'the namespace and its objects' : 'this key only'}. Review the plan, then repeat the command with --apply.`),
    advertisedUrl().startsWith('https:') ? note('Add your TLS flags, such as --cacert.') : null,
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
  const content = compared < 0 ? [marked(text)] : await compare([versions[compared], version], form, isRevealed).catch((error) => [error.message]);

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
    FORM_NOTES[form] ? note(FORM_NOTES[form]) : '',
    view.end ? note(view.end) : make('button', { type: 'button', name: 'older', onclick: () => draw(key, readOlder) }, 'Older revisions'),
    version.until ? await undoAdvice(view, forms[0][1]) : '',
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
  const focused = at('detail').contains(document.activeElement) && document.activeElement.name;
  at('detail').replaceChildren(make('h2', { tabIndex: 0 }, nameOf(key)), ...elements);
  if (focused) (at('detail').querySelector(`[name="${focused}"]`) ?? at('detail')).focus();
}

/** Shows the last value that a key had up to `revision`, where 0 is the latest. */
export async function show(key, revision = 0n) {
  remember({ key: base64Of(key), revision: String(revision) });
  await draw(key, async () => {
    const { versions, end } = await readVersions(key, revision);
    const selected = versions.findIndex(({ isDeletion }) => !isDeletion);
    if (selected < 0) throw new Refusal(`This key ${versions.length ? `was ${labelOf(versions[0])}` : 'does not exist'}. ${end}`);
    return { key, versions, end, selected, compared: -1, form: null, isRevealed: false };
  });
  if (matchMedia('(max-width: 760px)').matches) at('detail').scrollIntoView({ block: 'start' });
}
