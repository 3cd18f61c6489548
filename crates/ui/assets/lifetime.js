// The remaining time of a key with a lease.

import * as api from './api.js';
import { duration, h, poll } from './dom.js';

const ASKED_MS = 5_000;

/** Calls `show(index, text)` for each key that has a lease, with its remaining time. The keys are in Base64. */
export async function showLifetimes(keys, show, signal) {
  if (keys.length === 0) return;
  const success = keys.map((key) => ({ request_range: { key, keys_only: true } }));
  const { responses } = await api.call('kv/txn', { success }, signal);
  const leases = responses.map(({ response_range: { kvs } }) => kvs?.[0]?.lease ?? '0');
  const ask = async (id) => {
    const { TTL: seconds } = await api.call('lease/timetolive', { ID: id }, signal);
    leases.forEach((lease, i) => lease === id && show(i, seconds > 0 ? `${duration(Number(seconds))} left` : 'expiring'));
  };
  await Promise.all([...new Set(leases)].filter((id) => id !== '0').map(ask));
}

/** Creates a text with the remaining time of a lease. It counts down until `signal`. */
export function lifetime(id, signal) {
  const element = h('span', {}, '…');
  let ends = null;
  const show = () => {
    if (ends === null) return;
    const left = (ends - performance.now()) / 1_000;
    element.textContent = left < 0 ? 'expiring' : duration(left);
  };
  const ask = async () => {
    try {
      const { TTL: seconds } = await api.call('lease/timetolive', { ID: id }, signal);
      ends = performance.now() + Number(seconds ?? 0) * 1_000;
      show();
    } catch (error) {
      if (api.isAborted(error)) return;
      ends = null;
      element.textContent = api.explain(error);
    }
  };
  poll(ask, ASKED_MS, signal);
  const ticking = setInterval(show, 1_000);
  signal.addEventListener('abort', () => clearInterval(ticking));
  return element;
}
