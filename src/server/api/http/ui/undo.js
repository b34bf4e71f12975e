// Builds the `kelson undo` command that the page suggests for a version of a key.

import { encode } from './values.js';

/** Quotes bytes as one shell word. Bytes outside printable ASCII need `$'…'`, which bash and zsh have. */
function shellWord(bytes) {
  const text = Array.from(bytes, (byte) => String.fromCharCode(byte)).join('');
  if (/^[\w.,:/-]+$/.test(text)) return text;
  if (/^[ -~]*$/.test(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  return `$'${text.replace(/[^\w.,:/-]/g, (character) => `\\${character.charCodeAt(0).toString(8).padStart(3, '0')}`)}'`;
}

/** Returns null for a key with a NUL byte, which no argument can contain. */
export function undoCommand(key, revision, { endpoint, user, namespace }) {
  if (key.includes(0)) return null;
  const flag = (name, text) => (text ? ` --${name}=${shellWord(encode(text))}` : '');
  const command = `kelson undo${flag('endpoints', endpoint)}${flag('user', user)} --to=${revision}`;
  if (namespace) return command + flag('namespace', namespace);
  const looksLikeFlag = String.fromCharCode(key[0]) === '-';
  return `${command} ${looksLikeFlag ? '-- ' : ''}${shellWord(key)}`;
}
