// Bytes as people read them: text, JSON and hexadecimal. The member decodes Kubernetes objects.

const utf8 = new TextDecoder('utf-8', { fatal: true });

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

/** A key's name; bytes that are no text are written \xNN. */
export const nameOf = (bytes) =>
  textOf(bytes) ?? [...bytes].map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : `\\x${hexOf(byte)}`)).join('');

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

/** The forms in which a value can be shown, the best first, as [name, text]. */
export function formsOf(bytes) {
  const forms = [];
  const text = textOf(bytes);
  if (text !== null) {
    try {
      const json = JSON.parse(text);
      if (json !== null && typeof json === 'object') forms.push(['JSON', JSON.stringify(json, null, 2)]);
    } catch {
      // It is text of another kind.
    }
    forms.push(['Text', text]);
  }
  forms.push(['Hex', dump(bytes)]);
  return forms;
}

/** Offset, 16 bytes and their letters on each line, of the first 64 KiB. */
function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, 65536); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const letters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${row.map(hexOf).join(' ').padEnd(47)}  ${letters}`);
  }
  if (bytes.length > 65536) lines.push(`… ${bytes.length - 65536} more bytes`);
  return lines.join('\n');
}

/** Returns true if the value may be a Kubernetes object or hold a Secret. Only the member can tell, in `readable/detect.rs`. */
export function mayNeedMember(key, bytes) {
  const text = textOf(bytes);
  return text === null || /(^|\/)secrets\//.test(nameOf(key)) || /kind|apiVersion|stringData|BZh9|\\u00|[\w+/=\\\r\n-]{32}/.test(text);
}

export const leaseId = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);
