// Selects keys and folders in a list, and deletes several at once.

import * as api from './api.js';
import { escape } from './bytes.js';
import { button, confirm, count, h, lastingToast, namesView, plural, toast } from './dom.js';
import { offerUndo, offerUndoIfDeleted, rangeOf } from './undo.js';

/** Number of entries in a transaction. Members accept 128. */
const AT_ONCE = 100;

/** Makes the boxes of the entries in `list`, and a bar that offers to `remove(entries)` the chosen ones. */
export function selectionView(list, remove) {
  // A long list drops its first rows, whose entries stay selected.
  const selected = new Set();
  const entries = new WeakMap();
  const chosen = () => [...selected];
  const text = h('span', { role: 'status' });
  const note = (box) => (box.checked ? selected.add(entries.get(box)) : selected.delete(entries.get(box)));
  const choose = (all) => {
    if (!all) selected.clear();
    for (const box of list.querySelectorAll('input[type=checkbox]')) note(Object.assign(box, { checked: all }));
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
    element.hidden = selected.size === 0;
    text.textContent = `${count(selected.size)} selected`;
  }
  return {
    element,
    clear: () => choose(false),
    /** Offers to delete the chosen entries. Returns null if there are none. */
    remove: () => (selected.size ? remove(chosen()) : null),
    box(entry) {
      // The arrow keys and x select without a mouse, so Tab need not stop at every entry.
      const box = h('input', { type: 'checkbox', tabIndex: -1, title: 'Select (x)', 'aria-label': `Select ${escape(entry.name)}` });
      box.addEventListener('change', () => {
        note(box);
        show();
      });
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

/** Returns the number of keys, and the revision of the first look at them. */
async function look(ranges) {
  let keys = 0;
  let revision = null;
  for (let start = 0; start < ranges.length; start += AT_ONCE) {
    const success = ranges.slice(start, start + AT_ONCE).map((range) => ({ request_range: { ...range, count_only: true } }));
    const { header, responses } = await api.call('kv/txn', { success });
    revision ??= header.revision;
    for (const { response_range: found } of responses) keys += Number(found.count ?? 0);
  }
  return { keys, revision };
}

/**
 * Deletes keys, and folders with all that is in them, after a confirmation. Resolves to true if keys are
 * known to be gone. Asks again if other clients change keys in the meantime.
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
      const notice = lastingToast();
      notice.show('info', [`Deleting ${plural(keys, 'key')}…`, h('progress', { 'aria-label': 'Delete' })]);
      if (await removeEntries(entries, revision, isAgain, deletions).finally(() => notice.element.remove())) break;
    }
  } catch (error) {
    toast(api.explain(error), 'error');
  }
  const deleted = deletions.reduce((sum, { keys }) => sum + keys, 0);
  if (deleted > 0) offerUndo(`${nameAll(entries)}: ${plural(deleted, 'key')} deleted. Until the next compaction, you can restore those that had no lease.`, deletions);
  return isEmpty || deleted > 0;
}

function nameAll(entries) {
  return escape(entries[0].name) + (entries.length > 1 ? ` and ${count(entries.length - 1)} more` : '');
}

function question(entries, keys, isAgain) {
  return [
    isAgain ? h('p', { class: 'notice', role: 'alert' }, 'Other clients have changed keys in the meantime. Delete them anyway?') : '',
    h('p', {}, `${plural(keys, 'key')} will be deleted:`),
    namesView(entries, ({ name, isFolder }) => `${escape(name)}${isFolder ? '…' : ''}`),
  ];
}

/**
 * Deletes the entries that were counted at `revision`, and adds what each transaction deleted to `deletions`. Unless it
 * `isForced`, it stops and returns false at a part in which a key has changed since then. It also stops at a lost answer.
 */
async function removeEntries(entries, revision, isForced, deletions) {
  const unchanged = { target: 'MOD', result: 'LESS', mod_revision: String(BigInt(revision) + 1n) };
  for (let start = 0; start < entries.length; start += AT_ONCE) {
    const some = entries.slice(start, start + AT_ONCE);
    const ranges = some.map(rangeOf);
    const compare = isForced ? [] : ranges.map((range) => ({ ...range, ...unchanged }));
    try {
      const answer = await api.write('v3/kv/txn', { compare, success: ranges.map((range) => ({ request_delete_range: range })) });
      if (!answer.succeeded) return false;
      const keys = answer.responses.reduce((sum, { response_delete_range: gone }) => sum + Number(gone?.deleted ?? 0), 0);
      // If nothing was deleted, the revision is that of another write, such as a first attempt that the browser has repeated.
      if (keys > 0) deletions.push({ revision: answer.header.revision, entries: some, keys });
      else if (!isForced) offerUndoIfDeleted(`${nameAll(some)}: the keys were already gone.`, some, revision);
    } catch (error) {
      if (!error.isUnsure) throw error;
      const rest = entries.length - start - some.length;
      offerUndoIfDeleted(`${nameAll(some)}: ${api.explain(error)}${rest ? ` The other ${count(rest)} were not deleted.` : ''}`, some, revision);
      break;
    }
  }
  return true;
}
