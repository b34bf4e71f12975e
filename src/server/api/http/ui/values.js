// Bytes as people read them: text, JSON and hexadecimal. The member decodes Kubernetes objects.

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

export const encode = (text) => new TextEncoder().encode(text);
export const bytesOf = (base64) => Uint8Array.from(atob(base64 ?? ''), (letter) => letter.charCodeAt(0));

export function base64Of(bytes) {
  let letters = '';
  for (const byte of bytes) letters += String.fromCharCode(byte);
  return btoa(letters);
}

/** The text that bytes are, or null if they are none. */
export function textOf(bytes) {
  try {
    const text = utf8.decode(bytes);
    return /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

const hexOf = (byte) => byte.toString(16).padStart(2, '0');

/** Matches a run of characters that are invisible, pass for a space, or reorder the text. Line feeds and tabs are not included. */
export const INVISIBLE = /([[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]--[ \n\t]]+)/gv;

const ESCAPES = { '\\': '\\\\', '\n': '\\n', '\r': '\\r', '\t': '\\t' };
const escapeByte = (byte) => ESCAPES[String.fromCharCode(byte)] ?? `\\x${hexOf(byte)}`;
export const escaped = (text) => Array.from(encode(text), escapeByte).join('');

/**
 * Spells a key unambiguously. `plain` formats each run of readable text, and `other` each of the remaining bytes.
 * Unnormalized text counts as bytes, because it looks like its normal form.
 */
export function spell(bytes, plain, other) {
  const text = textOf(bytes);
  const isText = text !== null && text === text.normalize();
  const runs = isText ? text.split(INVISIBLE) : atob(base64Of(bytes)).split(/([^ -~\n\t]+)/);
  const bytesIn = (run) => (isText ? [...encode(run)] : [...run].map((letter) => letter.charCodeAt(0)));
  return runs.map((run, index) => run && (index % 2 ? other(bytesIn(run)) : plain(run))).join('');
}

/** A key's name, which no other key has. An ellipsis is escaped because it marks a shortened name. */
export const nameOf = (bytes) =>
  spell(bytes, (text) => text.replace(/[\\\n\t…]/g, escaped), (run) => run.map(escapeByte).join('')).replace(/^ +| +$| {2,}/g, escaped);

/** The inverse of `nameOf`. A backslash that starts no escape stands for itself. */
export function keyOf(name) {
  const unescaped = (escape) => Object.keys(ESCAPES).find((letter) => ESCAPES[letter] === escape) ?? String.fromCharCode(parseInt(escape.slice(2), 16));
  return bytesOf(btoa(atob(base64Of(encode(name))).replace(/\\(?:[\\nrt]|x[\da-fA-F]{2})/g, unescaped)));
}

/** The end of the range that a prefix is, as etcd's clients make it. */
export function endOf(prefix) {
  const end = prefix.slice();
  for (let at = end.length - 1; at >= 0; at--) {
    if (end[at] < 255) {
      end[at]++;
      return end.slice(0, at + 1);
    }
  }
  return new Uint8Array(1);
}

/** Indentation takes space in proportion to the square of the depth. */
const JSON_DEPTH_MAX = 100;
const jsonTokens = (text) => text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"{}[\],:]+|\S/g);

/** Changes only the whitespace between tokens, because parsing would round numbers, and reorder or drop names. */
function indented(json) {
  let depth = 0;
  return jsonTokens(json).map((token, index, tokens) => {
    const [opens, closes] = [/^[{[]/.test(tokens[index - 1] ?? ''), /^[}\]]/.test(token)];
    depth += opens - closes;
    if (depth > JSON_DEPTH_MAX) throw new RangeError('nested too deeply');
    const startsLine = opens !== closes || tokens[index - 1] === ',';
    return `${startsLine ? `\n${'  '.repeat(depth)}` : ''}${token === ':' ? ': ' : token}`;
  }).join('');
}

/** Returns true if the value is JSON with a duplicate name, or with a number that the member's parser may print differently. */
export function isChangedByParsing(bytes) {
  const text = textOf(bytes);
  try {
    const reprinted = JSON.stringify(JSON.parse(text));
    const isExact = (token) => /^(?:[^-\d]|\d{1,19}$|-[1-9]\d{0,17}$|-?\d{1,8}\.\d{0,3}[1-9]$)/.test(token);
    return jsonTokens(reprinted).length !== jsonTokens(text).length || !jsonTokens(text).every(isExact);
  } catch {
    return false;
  }
}

/** The forms in which a value can be shown, the best first, as [name, text]. */
export function formsOf(bytes) {
  const forms = [];
  const text = textOf(bytes);
  if (text !== null) {
    try {
      const json = JSON.parse(text);
      if (json !== null && typeof json === 'object') forms.push(['JSON', indented(text)]);
    } catch {
      // It is text of another kind.
    }
    forms.push(['Text', text]);
  }
  forms.push(['Hex', dump(bytes)]);
  return forms;
}

export const HEX_BYTES_MAX = 65536;

/** Offset, 16 bytes and their letters on each line, of the first 64 KiB. */
function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, HEX_BYTES_MAX); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const letters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${row.map(hexOf).join(' ').padEnd(47)}  ${letters}`);
  }
  if (bytes.length > HEX_BYTES_MAX) lines.push(`… ${bytes.length - HEX_BYTES_MAX} more bytes`);
  return lines.join('\n');
}

/** Returns true if the value may be a Kubernetes object or hold a Secret. Only the member can tell, in `readable/detect.rs`. */
export function mayNeedMember(key, bytes) {
  const text = textOf(bytes);
  return text === null || /(^|\/)secrets\//.test(atob(base64Of(key))) || /kind|apiVersion|stringData|BZh9|\\u00|[\w+/=\\\r\n-]{32}/.test(text);
}

export const leaseId = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);
