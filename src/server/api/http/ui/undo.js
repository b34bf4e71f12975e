// Builds the `kelson undo` command that the page suggests for a version of a key.

import { encode, spell } from './values.js';

const printed = (bytes) => `"$(printf '${bytes.map((byte) => `\\${byte.toString(8).padStart(3, '0')}`).join('')}')"`;

/** A pasted tab would start a completion. A line feed stays in the quotes, because `$(…)` would drop it. */
const quoted = (text) => (/^[\w.,:/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''").replaceAll('\t', () => `'${printed([9])}'`)}'`);

/** Quotes bytes as one word for any POSIX shell. */
const shellWord = (bytes) => spell(bytes, quoted, printed);

/** Returns null for a key with a NUL byte, which no argument can contain. */
export function undoCommand(key, revision, { endpoint, user, namespace }) {
  if (key.includes(0)) return null;
  const flag = (name, text) => (text ? ` --${name}=${shellWord(encode(text))}` : '');
  const command = `kelson undo${flag('endpoints', endpoint)}${flag('user', user)} --to=${revision}`;
  if (namespace) return command + flag('namespace', namespace);
  // Such a key must follow `--`, and `--apply` must precede that. The function lets the user append it all the same.
  if (String.fromCharCode(key[0]) === '-') return `undo_key() { ${command} "$@" -- ${shellWord(key)}; }; undo_key`;
  return `${command} ${shellWord(key)}`;
}
