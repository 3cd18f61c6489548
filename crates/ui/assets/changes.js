// What has changed below a prefix since a revision or a time. It restores deleted keys, and leaves the rest to kvctl.

import * as api from './api.js';
import { escape, fromBase64, toBase64, unescape } from './bytes.js';
import { button, confirm, count, field, h, namesView, plural, problemBox } from './dom.js';
import { link } from './keys.js';
import { checkAccess, firstPrefix, formRange, mayWrite, writesAtAll } from './session.js';
import { knownTimes, oldestRevision, revisionAt, timeOf } from './times.js';
import { commandView, keysAt, rangeCommand, restore } from './undo.js';
import { valueDiff } from './value.js';

const LISTED_MAX = 500;
/** Number of values that are compared at once. All of them are read twice. */
const COMPARED_AT_ONCE = 50;

export const title = 'Changes';

export function show(root, parameters, signal) {
  const view = new ChangesView(root, signal);
  view.open(parameters);
  document.addEventListener('keys-changed', () => view.load(), { signal });
  return {
    update: (changed) => view.open(changed),
    shortcuts: { '/': () => view.prefix.focus(), r: () => view.load() },
  };
}

class ChangesView {
  constructor(root, signal) {
    this.signal = signal;
    const placeholder = formRange(new Uint8Array(0)).text ?? 'all keys';
    this.prefix = h('input', { type: 'search', class: 'mono', name: 'prefix', spellcheck: false, autocomplete: 'off', placeholder });
    this.since = h('input', { class: 'mono', name: 'since', autocomplete: 'off', required: true });
    this.problem = problemBox();
    this.summary = h('p', { class: 'muted', role: 'status' });
    this.restoring = button('Restore the deleted keys…', () => this.restore(), { hidden: true });
    this.command = h('div');
    this.list = h('ul', { class: 'events', 'aria-label': 'Changed keys' });
    root.append(
      h('h1', { class: 'visually-hidden' }, 'Changes'),
      h(
        'form',
        { class: 'search', role: 'search', onsubmit: (event) => this.submit(event) },
        field('Prefix', this.prefix),
        field('Since', this.since),
        h('button', { type: 'submit', class: 'primary' }, 'Compare'),
      ),
      h('p', { class: 'muted lead' }, 'Enter a revision, or a time such as 10m, 2h or 3d ago, or 07:00.'),
      h('section', { class: 'panel', 'aria-label': 'Changes' }, h('div', { class: 'panel-head' }, this.summary, this.restoring), this.problem.element, this.command, this.list),
    );
  }

  open(parameters) {
    this.prefix.value = parameters.get('p') || escape(firstPrefix());
    this.since.value = parameters.get('since') ?? '10m';
    // Only the link of a deletion ends the period.
    this.end = parameters.get('until');
    this.load();
  }

  submit(event) {
    event.preventDefault();
    const parameters = new URLSearchParams({ p: this.prefix.value, since: this.since.value.trim() });
    const next = `#/changes?${parameters}`;
    if (next === location.hash) this.load();
    else location.hash = next;
  }

  range() {
    return formRange(unescape(this.prefix.value));
  }

  async load() {
    this.loading?.abort();
    this.loading = new AbortController();
    const signal = AbortSignal.any([this.signal, this.loading.signal]);
    this.problem.show('');
    this.restoring.hidden = true;
    this.command.replaceChildren();
    this.list.replaceChildren();
    this.summary.textContent = 'Comparing…';
    try {
      // The user may type another prefix in the meantime.
      const range = this.range();
      await checkAccess('read', range);
      const times = await knownTimes(signal);
      const from = revisionAt(this.since.value.trim(), times);
      const then = from && (await keysAt(range, from, signal).catch(nullIfCompacted));
      if (then) await this.compare(range, then, times, signal);
      else await this.offerOldest(times, signal);
    } catch (error) {
      if (api.isAborted(error)) return;
      this.summary.textContent = '';
      this.problem.show(api.explain(error));
    }
  }

  /** Lists the differences between the keys of `then` and those at the end of the period. */
  async compare(range, then, times, signal) {
    const from = then.revision;
    const now = await keysAt(range, this.end, signal);
    this.changes = await withoutRewritten(differences(then.keys, now.keys), from, now.revision, signal);
    this.from = from;
    this.until = now.revision;
    this.compared = range;
    const time = timeOf(times, from);
    const since = `from revision ${from}${time ? ` (${time})` : ''} to ${now.revision}`;
    const what = ['added', 'removed', 'changed'].map((kind) => {
      const number = this.changes.filter((change) => change.kind === kind).length;
      return `${count(number)} ${kind}`;
    });
    this.summary.textContent = `${this.changes.length ? what.join(', ') : 'No key has changed'} ${since}`;
    this.restoring.hidden = !this.changes.some(isRestorable);
    const command = rangeCommand(range, `--to=${from} --until=${this.until}`);
    if (command && writesAtAll() && this.changes.some(({ isLeased }) => !isLeased)) {
      this.command.replaceChildren(...commandView('To undo all these changes', command));
    }
    this.list.replaceChildren(...this.changes.slice(0, LISTED_MAX).map((change) => this.item(change)));
    if (this.changes.length > LISTED_MAX) {
      this.list.append(h('li', { class: 'muted' }, `… and ${count(this.changes.length - LISTED_MAX)} more`));
    }
  }

  /** Says that the history begins later, and where. */
  async offerOldest(times, signal) {
    const oldest = (await oldestRevision(this.range(), signal)) ?? times[0][0];
    const next = new URLSearchParams({ p: this.prefix.value, since: oldest });
    this.summary.textContent = '';
    this.problem.show('The history does not go back that far. ');
    this.problem.element.append(h('a', { href: `#/changes?${next}` }, `Compare with revision ${oldest}, the oldest available`));
    this.problem.element.append('. For an earlier time, use kvctl diff or kvctl revert with --from-backup.');
  }

  item({ key, kind }) {
    const tag = { added: 'created', removed: 'deleted' }[kind] ?? '';
    const details = h(
      'details',
      {},
      h('summary', {}, h('span', { class: `tag ${tag}` }, kind), h('span', { class: 'name mono' }, escape(key))),
    );
    details.addEventListener('toggle', async () => {
      if (!details.open || details.childElementCount > 1) return;
      const body = h('div', { class: 'version' });
      details.append(body);
      try {
        const { signal } = this;
        const [before, after] = await Promise.all([api.getPair(key, { revision: this.from, signal }), api.getPair(key, { revision: this.until, signal })]);
        const text = ({ pair }) => pair && fromBase64(pair.value);
        body.append(valueDiff(text(before), text(after)), h('a', { href: link({ key }) }, 'Open the key'));
      } catch (error) {
        if (!api.isAborted(error)) body.append(h('p', { class: 'notice error' }, api.explain(error)));
      }
    });
    return h('li', {}, details);
  }

  async restore() {
    const { from, until, compared } = this;
    const keys = this.changes.filter(isRestorable).map(({ key }) => key);
    const leased = this.changes.filter(({ kind, isLeased }) => kind === 'removed' && isLeased).length;
    const question = [
      h('p', {}, `Restore ${plural(keys.length, 'key')} with the values of revision ${from}? Nothing is deleted or overwritten.`),
      namesView(keys, (key) => escape(key)),
      leased ? h('p', {}, `This skips ${plural(leased, 'key')} that had a lease.`) : '',
    ];
    if (await confirm('Restore the deleted keys', question, 'Restore', 'primary')) await restore(keys, leased, compared, from, until);
  }
}

/** Returns true for a deleted key that had no lease. Restored without its lease, a lock would stay for ever. */
function isRestorable({ key, kind, isLeased }) {
  return kind === 'removed' && !isLeased && mayWrite(key);
}

function nullIfCompacted(error) {
  if (error.compacted) return null;
  throw error;
}

/** Leaves out the keys that were written and have their old value again, as after an undo. */
async function withoutRewritten(changes, from, to, signal) {
  const written = changes.filter(({ kind }) => kind === 'changed');
  const same = new Set();
  for (let start = 0; start < written.length; start += COMPARED_AT_ONCE) {
    const some = written.slice(start, start + COMPARED_AT_ONCE);
    const at = async (revision) => {
      const success = some.map(({ key }) => ({ request_range: { key: toBase64(key), revision } }));
      const { responses } = await api.call('kv/txn', { success }, signal);
      return responses.map(({ response_range: { kvs } }) => kvs?.[0]?.value ?? '');
    };
    const [before, after] = await Promise.all([at(from), at(to)]);
    some.forEach((change, i) => before[i] === after[i] && same.add(change));
  }
  return changes.filter((change) => !same.has(change));
}

/** Returns { key, kind, isLeased } for each key that differs. */
function differences(then, now) {
  const changes = [];
  for (const [key, { revision, isLeased }] of now) {
    const before = then.get(key);
    if (before?.revision === revision) continue;
    changes.push({ key, kind: before ? 'changed' : 'added', isLeased: isLeased || Boolean(before?.isLeased) });
  }
  for (const [key, { isLeased }] of then) {
    if (!now.has(key)) changes.push({ key, kind: 'removed', isLeased });
  }
  const order = (change) => escape(fromBase64(change.key));
  changes.sort((a, b) => (order(a) < order(b) ? -1 : 1));
  return changes.map((change) => ({ ...change, key: fromBase64(change.key) }));
}
