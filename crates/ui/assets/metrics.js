// Charts of all members over the last hour, the busiest clients, and a list of this member's metrics.

import * as api from './api.js';
import { busiestPanel } from './busiest.js';
import { chartsView } from './charts.js';
import { count, field, h, poll, problemBox, table } from './dom.js';
import { parse } from './prometheus.js';

const INTERVAL_MS = 2_000;
const LISTED_MAX = 200;

export const title = 'Metrics';

export function show(root, _parameters, signal) {
  let latest = null;
  const problem = problemBox();
  const filter = h('input', { type: 'search', class: 'mono', name: 'metric', spellcheck: false, autocomplete: 'off', placeholder: 'all metrics' });
  const summary = h('p', { class: 'muted', role: 'status' });
  const all = table('All metrics', [{ label: 'Metric' }, { label: 'Labels' }, { label: 'Value', class: 'number' }]);
  const list = () => {
    if (!latest) return;
    const wanted = filter.value.trim().toLowerCase();
    const rows = [];
    let matching = 0;
    for (const [name, series] of latest.values) {
      if (name.endsWith('_bucket') || !name.toLowerCase().includes(wanted)) continue;
      const family = name.replace(/_(sum|count)$/, '');
      const words = latest.help.get(name) ?? latest.help.get(family);
      for (const { labels, value } of series) {
        matching++;
        if (rows.length >= LISTED_MAX) continue;
        const text = Object.entries(labels).map(([label, of]) => `${label}=${of}`).join(' ');
        rows.push(h('tr', {}, h('th', { scope: 'row', class: 'mono', title: words }, name), h('td', { class: 'mono muted' }, text), h('td', { class: 'number mono' }, String(value))));
      }
    }
    all.body.replaceChildren(...rows);
    summary.textContent = `${count(matching)} series${rows.length < matching ? `, the first ${count(rows.length)} shown` : ''}; histogram buckets are omitted`;
  };
  filter.addEventListener('input', list);
  const details = h(
    'details',
    { class: 'panel all-metrics', ontoggle: () => load() },
    h('summary', {}, 'All metrics of this member'),
    field('Name contains', filter),
    summary,
    all.element,
  );
  root.append(
    h('h1', { class: 'visually-hidden' }, 'Metrics'),
    problem.element,
    h('p', { class: 'muted lead' }, 'The last hour, or the time since a member started.'),
    chartsView(signal),
    busiestPanel(signal),
    details,
  );
  const load = async () => {
    if (!details.open) return;
    try {
      latest = parse(await api.getText('metrics', signal));
      problem.show('');
      list();
    } catch (error) {
      if (!api.isAborted(error)) problem.show(api.explain(error));
    }
  };
  poll(load, INTERVAL_MS, signal);
  return {
    shortcuts: {
      '/': () => {
        details.open = true;
        filter.focus();
      },
    },
  };
}
