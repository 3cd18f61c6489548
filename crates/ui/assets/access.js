// What a tenant may use: its keys, its rate limit and its quotas.
// @ts-check

import { decimalSize, escape } from './bytes.js';
import { h, plural } from './dom.js';
import { rangeLink } from './keys.js';
import { KIND_NAMES, describe } from './permissions.js';
import { quotasPanel } from './quotas.js';
import { mayRead } from './session.js';

/**
 * @typedef {{ kind: keyof typeof KIND_NAMES, key: Uint8Array, end: Uint8Array }} Permission
 * @typedef {{ requests: number | null, bytes: number | null }} RateLimit
 */

/**
 * Returns the panels with which a tenant's first view begins.
 * @param {Permission[]} permissions
 * @param {AbortSignal} signal
 */
export function accessPanels(permissions, signal) {
  const rate = h('dd', {}, '…');
  const keys = permissions.length
    ? h('ul', { class: 'plain' }, permissions.map(permissionItem))
    : 'none: ask an administrator for a role';
  const panel = h(
    'section',
    { class: 'panel', 'aria-label': 'Your access' },
    h('h2', {}, 'Your access'),
    h('dl', { class: 'facts' }, h('dt', {}, 'Keys'), h('dd', {}, keys), h('dt', {}, 'Rate limit'), rate),
  );
  /** @type {(limit?: RateLimit, isThrottled?: boolean) => void} */
  const showRate = (limit, isThrottled) => {
    rate.textContent = isThrottled ? 'not known while the member refuses your requests' : describeRate(limit);
  };
  return [panel, quotasPanel(signal, showRate)];
}

/** @param {Permission} permission */
function permissionItem(permission) {
  const range = describe(permission);
  const kind = KIND_NAMES[permission.kind];
  if (!range.prefix) return h('li', {}, `${kind} the keys ${range.text}`);
  const isNamed = range.prefix.length > 0;
  const name = isNamed ? escape(range.prefix) : range.text;
  const target = mayRead(permission) ? h('a', { href: rangeLink(range) }, name) : name;
  const noun = range.key ? 'the key ' : 'the prefix ';
  return h('li', {}, `${kind} `, isNamed ? [noun, h('span', { class: 'mono' }, target)] : target);
}

/** @param {RateLimit} [limit] */
function describeRate(limit) {
  // Behind a load balancer, the answer can come from an older member.
  if (!limit) return 'not known';
  const rates = [];
  if (limit.requests !== null) rates.push(plural(limit.requests, 'request'));
  if (limit.bytes !== null) rates.push(decimalSize(limit.bytes));
  return rates.length ? `${rates.join(' and ')} per second on each member` : 'none for this user';
}
