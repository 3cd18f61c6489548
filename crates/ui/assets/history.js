// The versions of a key, newest first. Each is read at the revision before the next one. Versions from
// before a deletion are included, back to the last compaction.

import * as api from './api.js';
import { fromBase64, leaseName, size, toBase64 } from './bytes.js';
import { button, h, poll, problemBox } from './dom.js';
import { knownTimes, timeOf } from './times.js';
import { valueDiff, valueView } from './value.js';

/** Number of versions to load at a time. */
const STEP = 5;
/** Number of revisions in the first search for a deletion, and the factor for each further search. */
const REACH = 64n;
const FARTHER = 8n;
/** Time without events after which a search ends, if no event marks its end. */
const IDLE_MS = 1_000;
const CHECK_MS = 3_000;

/**
 * Creates a notice that appears when `pair`, which is null for an absent key, is outdated. The value is not replaced,
 * because the user may be reading or copying it.
 */
export function outdatedNotice(key, pair, reload, signal) {
  const notice = h('p', { class: 'notice', role: 'status', hidden: true });
  const done = new AbortController();
  const show = (text) => {
    notice.replaceChildren(`${text} `, button('Reload', reload));
    notice.hidden = false;
  };
  const check = async () => {
    try {
      const { kvs } = await api.call('kv/range', { key: toBase64(key), keys_only: true }, signal);
      notice.hidden = true;
      if (kvs?.[0]?.mod_revision === pair?.mod_revision) return;
      show(`This view is out of date: the key has been ${kvs?.length ? 'changed' : 'deleted'} since you opened it.`);
      done.abort();
    } catch (error) {
      if (api.isAborted(error)) return;
      show(`This view may be out of date. ${api.explain(error)}`);
      if (error.denied || error.needsUser || error.throttled) done.abort();
    }
  };
  setTimeout(() => poll(check, CHECK_MS, AbortSignal.any([signal, done.signal])), CHECK_MS);
  return notice;
}

/**
 * Finds the last deletion of `key` between the revisions `from` and `before`. Returns { deletion,
 * compacted }, each a revision or null. If `compacted` is set, the search began after that revision.
 * With `made`, the key was created at `before`, and that event ends the search. Without it, there may be
 * no event after the deletion.
 */
async function deletionSince(key, from, { before, made }, signal) {
  const idle = new AbortController();
  let timer = null;
  const found = { deletion: null, compacted: null };
  for (let start = from; ; ) {
    const create = { key: toBase64(key), start_revision: String(start) };
    let again = null;
    try {
      const either = AbortSignal.any([signal, idle.signal]);
      for await (const answer of api.stream('watch', { create_request: create }, either)) {
        if (answer.canceled) {
          if (!answer.compact_revision) throw new Error(answer.cancel_reason || 'The member cancelled the search.');
          again = BigInt(answer.compact_revision);
          break;
        }
        for (const event of answer.events ?? []) {
          if (BigInt(event.kv.mod_revision) >= before) return found;
          found.deletion = event.type === 'DELETE' ? event.kv.mod_revision : null;
        }
        clearTimeout(timer);
        if (!made) timer = setTimeout(() => idle.abort(), IDLE_MS);
      }
    } catch (error) {
      if (idle.signal.aborted && !signal.aborted) return found;
      throw error;
    } finally {
      clearTimeout(timer);
    }
    if (again === null) throw new Error('The member cancelled the search.');
    found.compacted = again;
    start = again + 1n;
    if (start >= before) return found;
  }
}

/** Finds the last deletion of `key` before the revision `before`. Returns the same as `deletionSince`. */
async function lastDeletion(key, before, made, signal) {
  // If no event marks the end, a single search covers all revisions.
  for (let reach = made ? REACH : before; ; reach *= FARTHER) {
    const from = before > reach ? before - reach : 1n;
    const found = await deletionSince(key, from, { before, made }, signal);
    if (found.deletion !== null || found.compacted !== null || from === 1n) return found;
  }
}

/**
 * Shows the history of `key`. `pair` is its newest pair, or null if it does not exist at the revision
 * `at`. `restore(value)` opens the editor with an old value. It is null if the key cannot be written.
 */
export function historyView(key, pair, at, restore, signal) {
  const versions = pair ? [pair] : [];
  let times = [];
  let end = null;
  const list = h('ol', { class: 'versions' });
  const problem = problemBox();
  const note = h('p', { class: 'muted' });
  const older = button('Older versions', load);
  const element = h('div', { class: 'history' }, list, problem.element, note, older);

  async function load() {
    older.disabled = true;
    problem.show('');
    if (times.length === 0) times = await knownTimes(signal);
    try {
      for (let step = 0; step < STEP && end === null; step++) await loadOne();
    } catch (error) {
      if (api.isAborted(error)) return;
      problem.show(api.explain(error));
    }
    older.disabled = false;
    show();
  }

  async function loadOne() {
    const oldest = versions[versions.length - 1];
    if (!oldest || oldest.version === '1') return loadDeletion(oldest);
    const revision = BigInt(oldest.mod_revision) - 1n;
    try {
      const { pair: before } = await api.getPair(key, { revision, signal });
      if (before) versions.push(before);
      else end = 'Older versions are not available.';
    } catch (error) {
      if (!error.compacted) throw error;
      end = 'Everything older was compacted.';
    }
  }

  /** Continues before the last deletion. `first` is the first version after it. */
  async function loadDeletion(first) {
    const before = first ? BigInt(first.mod_revision) : BigInt(at) + 1n;
    const { deletion, compacted } = await lastDeletion(key, before, Boolean(first), signal);
    if (deletion !== null) {
      versions.push({ deleted: true, mod_revision: deletion });
      return;
    }
    const made = first ? `Created at revision ${first.mod_revision}; ` : '';
    if (compacted !== null) end = `${made}everything before revision ${compacted} was compacted.`;
    else end = `${made}the key did not exist before that.`;
    end = end[0].toUpperCase() + end.slice(1);
  }

  function show() {
    const open = new Set(
      [...list.querySelectorAll('details[open]')].map((details) => details.dataset.revision),
    );
    list.replaceChildren(...versions.map((version, place) => row(version, place, open)));
    note.textContent = end ?? '';
    older.hidden = end !== null;
  }

  function row(version, place, open) {
    if (version.deleted) {
      return h(
        'li',
        { class: 'deletion' },
        h('span', { class: 'mono' }, `revision ${version.mod_revision}`),
        h('span', { class: 'tag deleted' }, 'deleted'),
        h('span', { class: 'muted' }, timeOf(times, version.mod_revision)),
      );
    }
    const before = versions[place + 1]?.deleted ? null : versions[place + 1];
    const value = fromBase64(version.value);
    const details = h('details', { open: open.has(version.mod_revision) });
    details.dataset.revision = version.mod_revision;
    const facts = [
      `version ${version.version}${version === pair ? ', now' : ''}`,
      size(value.length),
      timeOf(times, version.mod_revision),
      version.lease && version.lease !== '0' ? `lease ${leaseName(version.lease)}` : null,
    ];
    details.append(
      h(
        'summary',
        {},
        h('span', { class: 'mono' }, `revision ${version.mod_revision}`),
        h('span', { class: 'muted' }, facts.filter(Boolean).join(' · ')),
      ),
    );
    const fill = () => {
      if (!details.open || details.childElementCount > 1) return;
      const parts = [];
      if (before) {
        parts.push(
          h('h4', {}, `Changes since revision ${before.mod_revision}`),
          valueDiff(fromBase64(before.value), value),
        );
      }
      parts.push(h('h4', {}, 'Value'), valueView(value, `Value at revision ${version.mod_revision}`));
      if (restore && version !== pair) parts.push(button('Edit from this version…', () => restore(value)));
      details.append(h('div', { class: 'version' }, parts));
    };
    details.addEventListener('toggle', fill);
    fill();
    return h('li', {}, details);
  }

  show();
  load();
  return element;
}
