// Converts keys and values, which are bytes, to text and back without loss.

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Decodes the gateway's base64. An absent text is empty. */
export function fromBase64(text) {
  const binary = atob(text || '');
  const bytes = new Uint8Array(binary.length);
  for (let i = 0; i < binary.length; i++) bytes[i] = binary.charCodeAt(i);
  return bytes;
}

export function toBase64(bytes) {
  let binary = '';
  for (let i = 0; i < bytes.length; i += 0x8000) {
    binary += String.fromCharCode(...bytes.subarray(i, i + 0x8000));
  }
  return btoa(binary);
}

export function utf8(text) {
  return encoder.encode(text);
}

/** Decodes UTF-8. Returns null if the bytes are not UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/**
 * Returns true if a value can be shown and edited as text. It may have tabs, line ends, joiners and a byte order mark,
 * but no other control characters, and none of the overrides that make letters appear in reverse order.
 */
export function isReadable(text) {
  return !/[^\P{Cc}\t\n\r]|[\u202d\u202e]/u.test(text);
}

/** Returns the line end that a text uses, which is a line feed if it has none, or null if it mixes them. */
export function lineEndOf(text) {
  const [first = '\n', second] = new Set(text.match(/\r\n?|\n/g));
  return second ? null : first;
}

// Characters that are shown unchanged: no controls, no invisible ones, none that change the direction.
const SHOWN = /^[\P{C}]$/u;
const INVISIBLE = /^[\p{Z}]$/u;

function hex2(byte) {
  return byte.toString(16).padStart(2, '0');
}

function escapeBytes(bytes) {
  return Array.from(bytes, (byte) => `\\x${hex2(byte)}`).join('');
}

function sequenceLength(lead) {
  if (lead < 0x80) return 1;
  if (lead >= 0xc2 && lead < 0xe0) return 2;
  if (lead >= 0xe0 && lead < 0xf0) return 3;
  if (lead >= 0xf0 && lead < 0xf5) return 4;
  return 0;
}

/**
 * Converts bytes to one line of text, which `unescape` converts back. Invisible bytes become \xNN, and
 * a backslash is doubled. With `lines`, line feeds and tabs stay.
 */
export function escape(bytes, lines = false) {
  let out = '';
  for (let i = 0; i < bytes.length; ) {
    const length = sequenceLength(bytes[i]);
    const part = bytes.subarray(i, i + Math.max(length, 1));
    const char = length === 1 ? String.fromCharCode(bytes[i]) : length && part.length === length ? toText(part) : null;
    if (char === null) {
      out += escapeBytes(part.subarray(0, 1));
      i += 1;
      continue;
    }
    if (char === '\\') out += '\\\\';
    else if (char === ' ' || (lines && (char === '\n' || char === '\t'))) out += char;
    else if (char === '\n') out += '\\n';
    else if (char === '\t') out += '\\t';
    else if (char === '\r') out += '\\r';
    else if (SHOWN.test(char) && !INVISIBLE.test(char)) out += char;
    else out += escapeBytes(part);
    i += length;
  }
  return out;
}

const SEQUENCES = { '\\\\': 0x5c, '\\n': 0x0a, '\\t': 0x09, '\\r': 0x0d };

/** Converts an escaped text back to bytes. Throws an Error with the reason if it is invalid. */
export function unescape(text) {
  // The escape sequences are at the odd places.
  const parts = text.split(/(\\(?:x[0-9a-fA-F]{2}|[^]?))/).map((part, i) => {
    if (i % 2 === 0) return part ? utf8(part) : [];
    if (part.length === 4) return [Number.parseInt(part.slice(2), 16)];
    if (part in SEQUENCES) return [SEQUENCES[part]];
    throw new Error('Write a backslash as \\\\, and any other byte as \\x and two hex digits.');
  });
  return concat(parts);
}

/** Quotes a text or bytes as one word of a command for bash or zsh. */
export function shellWord(word) {
  const bytes = typeof word === 'string' ? utf8(word) : word;
  const text = toText(bytes);
  if (text === null || /\p{C}/u.test(text)) return `$'${escapeBytes(bytes)}'`;
  return /^[\w/.:+-]+$/.test(text) ? text : `'${text.replace(/['\\]/g, "'\\$&'")}'`;
}

export function concat(parts) {
  const length = parts.reduce((sum, part) => sum + part.length, 0);
  const out = new Uint8Array(length);
  let at = 0;
  for (const part of parts) {
    out.set(part, at);
    at += part.length;
  }
  return out;
}

export function equal(a, b) {
  return a.length === b.length && a.every((byte, i) => byte === b[i]);
}

export function startsWith(bytes, start) {
  return bytes.length >= start.length && start.every((byte, i) => byte === bytes[i]);
}

export function compare(a, b) {
  const shared = Math.min(a.length, b.length);
  for (let i = 0; i < shared; i++) {
    if (a[i] !== b[i]) return a[i] - b[i];
  }
  return a.length - b.length;
}

const ZERO = new Uint8Array([0]);

/** Returns the range of all keys with a prefix, as [key, range_end) in etcd's notation. */
export function prefixRange(prefix) {
  if (prefix.length === 0) return { key: ZERO, end: ZERO };
  for (let i = prefix.length - 1; i >= 0; i--) {
    if (prefix[i] < 0xff) {
      const end = prefix.slice(0, i + 1);
      end[i] += 1;
      return { key: prefix, end };
    }
  }
  return { key: prefix, end: ZERO };
}

/** Returns the first key after `key`. */
export function keyAfter(key) {
  return concat([key, ZERO]);
}

/** Returns lines of 16 bytes: offset, hex, and the visible characters. */
export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.subarray(at, at + 16);
    const cells = Array.from(row, hex2);
    const left = cells.slice(0, 8).join(' ');
    const right = cells.slice(8).join(' ');
    const seen = Array.from(row, (byte) =>
      byte > 0x20 && byte < 0x7f ? String.fromCharCode(byte) : byte === 0x20 ? ' ' : '·',
    ).join('');
    lines.push(`${at.toString(16).padStart(8, '0')}  ${left.padEnd(23)}  ${right.padEnd(23)}  ${seen}`);
  }
  return lines.join('\n');
}

export function toHex(bytes) {
  const cells = Array.from(bytes, hex2);
  const lines = [];
  for (let at = 0; at < cells.length; at += 16) lines.push(cells.slice(at, at + 16).join(' '));
  return lines.join('\n');
}

export function fromHex(text) {
  const digits = text.replace(/\s+/g, '');
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) {
    throw new Error('Write two hex digits for each byte, with or without spaces.');
  }
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16));
}

const DECIMAL_UNITS = ['B', 'kB', 'MB', 'GB', 'TB'];
const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];

/** Formats a number of bytes in a decimal unit, as the member's messages do for prefix quotas and rate limits. */
export function decimalSize(bytes) {
  return scale(bytes, 1000, DECIMAL_UNITS);
}

/** Formats a number of bytes with three digits and a binary unit. */
export function size(bytes) {
  return scale(bytes, 1024, UNITS);
}

function scale(bytes, base, units) {
  let value = Number(bytes);
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) {
    value /= base;
    unit += 1;
  }
  const digits = unit === 0 || value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return `${value.toFixed(digits)} ${units[unit]}`;
}

/** Converts an ID from the gateway's format (decimal, in a string) to hex, as etcdctl prints it. */
export function idToHex(decimal) {
  return BigInt.asUintN(64, BigInt(decimal || 0)).toString(16);
}

/** Formats a lease ID as kvctl reads it. With its leading zeros, it cannot be taken for a time such as 60 or 1d. */
export function leaseName(decimal) {
  const id = BigInt(decimal || 0);
  return id < 0n ? `-${leaseName(-id)}` : id.toString(16).padStart(16, '0');
}

/** Converts a hex ID to the gateway's format, signed like lease IDs. Throws if it is invalid. */
export function hexToId(text) {
  const [, sign, digits] = /^(-?)(?:0x)?([0-9a-f]{1,16})$/i.exec(text.trim()) ?? [];
  if (!digits) throw new Error('An ID must have 1 to 16 hex digits.');
  return BigInt.asIntN(64, BigInt(`0x${digits}`) * (sign ? -1n : 1n)).toString();
}
