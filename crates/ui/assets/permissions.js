// Evaluates the permissions of a user's roles, as etcd does.

import { compare, escape, fromBase64, keyAfter, prefixRange, equal } from './bytes.js';

const KINDS = { read: ['READ', 'READWRITE'], write: ['WRITE', 'READWRITE'] };

export const KIND_NAMES = { READ: 'read', WRITE: 'write', READWRITE: 'read and write' };

/** Converts a permission of the gateway to { kind, key, end }. `end` is empty for a single key. */
export function toPermission(raw) {
  return {
    kind: raw.permType ?? 'READ',
    key: fromBase64(raw.key),
    end: fromBase64(raw.range_end),
  };
}

function isOpen(end) {
  return end.length === 1 && end[0] === 0;
}

function covers(permission, key) {
  if (permission.end.length === 0) return equal(permission.key, key);
  if (compare(permission.key, key) > 0) return false;
  return isOpen(permission.end) || compare(key, permission.end) < 0;
}

/** Returns true if the permissions allow `what` ('read' or 'write') for a key. */
export function allows(permissions, what, key) {
  const kinds = KINDS[what];
  return permissions.some((one) => kinds.includes(one.kind) && covers(one, key));
}

/** Returns true if the permissions allow `what` for all keys from `key` up to `end`. Several may cover them together. */
export function allowsRange(permissions, what, { key, end }) {
  if (!end?.length) return allows(permissions, what, key);
  for (let next = key; ; ) {
    const from = next;
    const covering = permissions.find((one) => KINDS[what].includes(one.kind) && covers(one, from));
    if (!covering) return false;
    if (isOpen(covering.end)) return true;
    next = covering.end.length ? covering.end : keyAfter(covering.key);
    if (!isOpen(end) && compare(next, end) >= 0) return true;
  }
}

/** Describes the keys of a permission. `prefix` is set if they are all keys with a prefix. */
export function describe(permission) {
  const { key, end } = permission;
  const name = escape(key);
  if (end.length === 0) return { text: `the key ${name}`, prefix: key, key };
  const everything = isOpen(end) && (key.length === 0 || (key.length === 1 && key[0] === 0));
  if (everything) return { text: 'every key', prefix: new Uint8Array(0) };
  if (equal(prefixRange(key).end, end)) return { text: `the prefix ${name}`, prefix: key };
  return { text: `from ${name} ${isOpen(end) ? 'on' : `up to ${escape(end)}`}`, prefix: null };
}
