// The quotas that this user may see, with their usage.

import * as api from './api.js';
import { decimalSize, escape, fromBase64 } from './bytes.js';
import { count, h, poll, table } from './dom.js';

const INTERVAL_MS = 5_000;
/** The limits of a quota, as [label, field, format]. */
const LIMITS = [
  ['Size', 'bytes', decimalSize],
  ['Keys', 'keys', count],
  ['History', 'history_bytes', decimalSize],
];

/** Returns a panel that stays hidden while there is no quota to show. `showRate` gets the user's rate limit, and true after a 429. */
export function quotasPanel(signal, showRate = () => {}) {
  const columns = ['Prefix', ...LIMITS.map(([label]) => label)].map((label) => ({ label }));
  const { element, body, label } = table('Quotas', columns);
  const panel = h('section', { class: 'panel quotas', 'aria-label': 'Quotas', hidden: true }, h('h2', {}, 'Quotas'), element);
  const load = async () => {
    try {
      const { quotas, rate_limit: rateLimit } = await api.getJson('v1/quotas', signal);
      showRate(rateLimit, false);
      body.replaceChildren(...quotas.map((quota) => label(row(quota))));
      panel.hidden = quotas.length === 0;
    } catch (error) {
      if (error.throttled) showRate(undefined, true);
      // The view around the panel reports a missing login or member.
      if (!api.isAborted(error)) panel.hidden = true;
    }
  };
  if (api.port.gateway) poll(load, INTERVAL_MS, signal);
  return panel;
}

function row(quota) {
  const prefix = escape(fromBase64(quota.prefix));
  const cells = LIMITS.map(([label, field, format]) => {
    const { used, limit } = quota[field];
    if (limit === null) return h('td', {}, format(used));
    const part = limit ? used / limit : 1;
    const bar = h('meter', { min: 0, max: 1, high: 0.9, value: part, 'aria-label': `${label} of ${prefix}` });
    return h('td', { class: part >= 0.9 ? 'warn' : '' }, h('div', {}, h('div', {}, `${format(used)} of ${format(limit)}`), bar));
  });
  const note = quota.warn_only ? [' ', h('span', { class: 'tag' }, 'warn only')] : [];
  return h('tr', {}, h('th', { scope: 'row' }, h('span', { class: 'mono' }, prefix), ...note), ...cells);
}
