// Selects keys and folders in a list, and deletes several at once.

import * as api from './api.js';
import { escape } from './bytes.js';
import { button, confirm, count, h, plural, toast } from './dom.js';
import { offerUndo, rangeOf } from './undo.js';

/** Number of entries in a transaction. Members accept 128. */
const AT_ONCE = 100;
const NAMED_MAX = 10;

/** Makes the boxes of the entries in `list`, and a bar that offers to `remove(entries)` the chosen ones. */
export function selectionView(list, remove) {
  const entries = new WeakMap();
  const boxes = () => [...list.querySelectorAll('input[type=checkbox]')];
  const chosen = () => boxes().filter((box) => box.checked).map((box) => entries.get(box));
  const text = h('span', { role: 'status' });
  const choose = (all) => {
    for (const box of boxes()) box.checked = all;
    show();
  };
  const element = h(
    'div',
    { class: 'selection', hidden: true },
    text,
    button('All', () => choose(true), { class: 'quiet', 'aria-label': 'Select all listed keys' }),
    button('None', () => choose(false), { class: 'quiet', 'aria-label': 'Select none' }),
    button('Delete…', () => remove(chosen()), { class: 'danger', 'aria-label': 'Delete the selected keys' }),
  );
  function show() {
    const number = chosen().length;
    element.hidden = number === 0;
    text.textContent = `${count(number)} selected`;
  }
  return {
    element,
    clear: () => choose(false),
    /** Offers to delete the chosen entries. Returns null if there are none. */
    remove: () => (chosen().length ? remove(chosen()) : null),
    box(entry) {
      // The arrow keys and x select without a mouse, so Tab need not stop at every entry.
      const box = h('input', { type: 'checkbox', tabIndex: -1, title: 'Select (x)', 'aria-label': `Select ${escape(entry.name)}`, onchange: show });
      entries.set(box, entry);
      return box;
    },
    /** Selects the entry with the focus, or else the open one, or the opposite. */
    toggle() {
      const item = document.activeElement.closest('.keylist li') ?? list.querySelector('[aria-current]')?.closest('li');
      item?.querySelector('input[type=checkbox]')?.click();
    },
  };
}

/** Runs `work` with some of the ranges at a time. */
async function inParts(ranges, work) {
  for (let start = 0; start < ranges.length; start += AT_ONCE) await work(ranges.slice(start, start + AT_ONCE));
}

/** Returns the number of keys, and the revision of the first look at them. */
async function look(ranges) {
  let keys = 0;
  let revision = null;
  await inParts(ranges, async (some) => {
    const success = some.map((range) => ({ request_range: { ...range, count_only: true } }));
    const { header, responses } = await api.call('kv/txn', { success });
    revision ??= header.revision;
    for (const { response_range: found } of responses) keys += Number(found.count ?? 0);
  });
  return { keys, revision };
}

/**
 * Deletes keys, and folders with all that is in them, after a confirmation. Resolves to true if something was
 * deleted. Asks again if other clients change keys in the meantime.
 */
export async function removeAll(entries) {
  const ranges = entries.map(rangeOf);
  const deletions = [];
  let isEmpty = false;
  try {
    for (let isAgain = false; ; isAgain = true) {
      const { keys, revision } = await look(ranges);
      if (keys === 0) {
        toast('There are no keys to delete.');
        isEmpty = true;
        break;
      }
      if (!(await confirm('Delete keys', question(entries, keys, isAgain), `Delete ${plural(keys, 'key')}`))) break;
      const unchanged = isAgain ? null : (BigInt(revision) + 1n).toString();
      if (await removeEntries(entries, unchanged, deletions)) break;
    }
  } catch (error) {
    toast(api.explain(error), 'error');
  }
  const deleted = deletions.reduce((sum, { keys }) => sum + keys, 0);
  if (deleted > 0) {
    const names = escape(entries[0].name) + (entries.length > 1 ? ` and ${count(entries.length - 1)} more` : '');
    offerUndo(`${names}: ${plural(deleted, 'key')} deleted. Until the next compaction, you can restore those that had no lease.`, deletions);
  }
  return isEmpty || deleted > 0;
}

function question(entries, keys, isAgain) {
  const names = entries.slice(0, NAMED_MAX).map(({ name, isFolder }) => h('li', {}, `${escape(name)}${isFolder ? '…' : ''}`));
  if (entries.length > NAMED_MAX) names.push(h('li', {}, `… and ${count(entries.length - NAMED_MAX)} more`));
  return [
    isAgain ? h('p', { class: 'notice', role: 'alert' }, 'Other clients have changed keys in the meantime. Delete them anyway?') : '',
    h('p', {}, `${plural(keys, 'key')} will be deleted:`),
    h('ul', { class: 'plain mono block' }, names),
  ];
}

/**
 * Deletes entries, and adds what each transaction deleted to `deletions`. With `unchanged`, it stops and returns
 * false at a part in which a key has this revision or a newer one.
 */
async function removeEntries(entries, unchanged, deletions) {
  let changed = false;
  await inParts(entries, async (some) => {
    if (changed) return;
    const ranges = some.map(rangeOf);
    const compare = unchanged ? ranges.map((range) => ({ ...range, target: 'MOD', result: 'LESS', mod_revision: unchanged })) : [];
    const answer = await api.call('kv/txn', { compare, success: ranges.map((range) => ({ request_delete_range: range })) });
    changed = !answer.succeeded;
    const keys = (answer.responses ?? []).reduce((sum, { response_delete_range: gone }) => sum + Number(gone?.deleted ?? 0), 0);
    // If nothing was deleted, the revision is that of another client's write.
    if (keys > 0) deletions.push({ revision: answer.header.revision, entries: some, keys });
  });
  return !changed;
}
