// Creates, edits and deletes keys. The user reviews every change before it is made. It is made only if
// the key has not changed since it was read, so it never overwrites another user's change.

import * as api from './api.js';
import {
  equal, escape, fromBase64, fromHex, hexToId, idToHex, isReadable, leaseName, lineEndOf, size, toBase64, toHex, toText, unescape, utf8,
} from './bytes.js';
import { button, confirm, duration, field, h, openDialog, problemBox, toast } from './dom.js';
import { checkAccess } from './session.js';
import { offerUndo, offerUndoIfDeleted } from './undo.js';
import { formatJson, parseJson, valueDiff } from './value.js';

/** The formats of a value in the form. */
const FORMS = {
  // A text area turns every line end into a line feed.
  Text: { write: toText, read: (text, lineEnd) => utf8(text.replaceAll('\n', lineEnd)) },
  Escaped: { write: (bytes) => escape(bytes, true), read: unescape },
  Hex: { write: toHex, read: fromHex },
};

/** Returns the line end with which a value can be edited as text, or null if that would change its bytes. */
function plainLineEnd(bytes) {
  const text = toText(bytes);
  return text !== null && isReadable(text) ? lineEndOf(text) : null;
}

/**
 * Opens the editor. `key` has the key's bytes, or is null to let the user choose. `seen` is the current
 * pair, or null for a new key. `value` is the initial value. Resolves to the key if it may have changed.
 */
export async function edit({ key = null, seen = null, value = new Uint8Array(0) }) {
  const title = seen ? 'Edit key' : 'New key';
  const dialog = openDialog(title, { class: 'wide', isEdited: () => state.input() !== original });
  const lineEnd = plainLineEnd(value);
  const state = { key, seen, value, form: lineEnd ? 'Text' : 'Escaped', lineEnd, dialog, title, isUnsure: false };
  state.lease = leaseOf(seen);
  showForm(state);
  const original = state.input();
  return (await dialog.closed) ?? (state.isUnsure ? state.key : undefined);
}

function leaseOf(pair) {
  return pair?.lease && pair.lease !== '0' ? leaseInput(pair.lease) : '';
}

/** Formats a lease ID for the field that also accepts a time to live. */
function leaseInput(decimal) {
  return `0x${idToHex(decimal)}`;
}

/** Describes that field's valid content. */
function describeLease(input) {
  return secondsOf(input) ? duration(secondsOf(input)) : input && `lease ${leaseName(hexToId(input))}`;
}

/** Shows the form. If the user returns from the review, it has the previous input. */
function showForm(state) {
  const { dialog, seen } = state;
  dialog.heading.textContent = state.title;
  const problem = problemBox();
  const name = h('input', {
    class: 'mono',
    value: state.name ?? (state.key ? escape(state.key) : ''),
    readOnly: seen !== null,
    spellcheck: false,
    autocomplete: 'off',
    name: 'key',
  });
  const area = h('textarea', { class: 'mono', rows: 12, spellcheck: false, name: 'value' });
  area.value = FORMS[state.form].write(state.value);
  const length = h('span', { class: 'muted' });
  const escapes = h('p', { class: 'hint' }, 'This text is escaped. Write a backslash as \\\\, a carriage return as \\r, and any byte as \\xNN.');
  const read = () => FORMS[state.form].read(area.value, state.lineEnd);
  const measure = () => {
    escapes.hidden = state.form !== 'Escaped';
    try {
      length.textContent = size(read().length);
    } catch {
      length.textContent = 'not readable';
    }
  };
  area.addEventListener('input', measure);
  const lease = h('input', {
    class: 'mono',
    value: state.lease,
    spellcheck: false,
    autocomplete: 'off',
    placeholder: 'none',
    name: 'lease',
  });
  // Another format alone is no edit.
  state.input = () => {
    try {
      return JSON.stringify([name.value, lease.value, toBase64(read())]);
    } catch {
      return null;
    }
  };
  const forms = formChoice(state, area, problem, measure);
  const tidy = button('Format JSON', () => {
    try {
      const text = formatJson(toText(read()) ?? '');
      problem.show(text === null ? 'The value is not JSON.' : '');
      if (text !== null) area.value = FORMS[state.form].write(utf8(text));
      measure();
    } catch (error) {
      problem.show(error.message);
    }
  });
  const review = h('button', { type: 'submit', class: 'primary' }, 'Review…');
  const onsubmit = (event) => {
    event.preventDefault();
    try {
      state.name = name.value;
      if (!seen) state.key = unescape(name.value);
      if (state.key.length === 0) throw new Error('The key must not be empty.');
      state.value = read();
      state.lease = lease.value.trim();
      // No time to live has as many digits as an ID that was copied from another view or from kvctl.
      if (/^(0x|-?[0-9a-f]{12,}$)/i.test(state.lease)) state.lease = leaseInput(hexToId(state.lease));
      else if (state.lease && !secondsOf(state.lease)) throw new Error('Enter a time to live such as 60, 10m or 1d, or a lease ID. Put 0x before a short ID.');
      showReview(state);
    } catch (error) {
      problem.show(api.explain(error));
    }
  };
  const form = h(
    'form',
    { onsubmit, onkeydown: submitWithControl },
    field('Key', name, seen ? null : 'Write bytes that cannot be typed as \\xNN, and a backslash as \\\\'),
    h('div', { class: 'row' }, forms, tidy, length),
    field('Value', area),
    escapes,
    field('Time to live', lease, 'Seconds, or a time such as 10m, 2h or 1d, after which the key is deleted; or a lease ID, with 0x before a short one. Leave empty to keep the key.'),
    problem.element,
    h('div', { class: 'actions' }, button('Cancel', dialog.dismiss), review),
  );
  dialog.content.replaceChildren(form);
  measure();
  (seen ? area : name).focus();
}

/** Returns the seconds of a time such as `60`, `1d` or `1h 30m`, or null. */
function secondsOf(text) {
  if (!/^(\d{1,10}|(\d{1,10} ?[smhd] ?)+)$/.test(text)) return null;
  const units = { '': 1, s: 1, m: 60, h: 3_600, d: 86_400 };
  return [...text.matchAll(/(\d+) ?([smhd]?)/g)].reduce((sum, [, number, unit]) => sum + Number(number) * units[unit], 0);
}

function submitWithControl(event) {
  if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    event.currentTarget.requestSubmit();
  }
}

function formChoice(state, area, problem, measure) {
  const choices = Object.keys(FORMS).map((form) => {
    const input = h('input', {
      type: 'radio',
      name: 'form',
      value: form,
      checked: state.form === form,
    });
    input.addEventListener('change', () => {
      try {
        const bytes = FORMS[state.form].read(area.value, state.lineEnd);
        const lineEnd = plainLineEnd(bytes);
        if (form === 'Text' && !lineEnd) throw new Error('These bytes cannot be shown as text without changing them.');
        state.lineEnd = lineEnd;
        area.value = FORMS[form].write(bytes);
        state.form = form;
        problem.show('');
        measure();
      } catch (error) {
        problem.show(error.message);
        area.form.elements.form.value = state.form;
      }
    });
    return h('label', { class: 'choice' }, input, form);
  });
  return h('fieldset', { class: 'choices' }, h('legend', { class: 'visually-hidden' }, 'Value as'), choices);
}

/** Shows the second step: the changes, for review. */
function showReview(state) {
  const { dialog, seen, key, value } = state;
  dialog.heading.textContent = 'Review the change';
  const problem = problemBox();
  const old = seen ? fromBase64(seen.value) : null;
  const sentence = seen
    ? `The value is written only if the key is still at revision ${seen.mod_revision}.`
    : 'The key is created only if it does not exist.';
  const oldLease = describeLease(leaseOf(seen));
  const newLease = describeLease(state.lease);
  const facts = [h('dt', {}, 'Key'), h('dd', { class: 'mono' }, escape(key))];
  facts.push(
    h('dt', {}, 'Size'),
    h('dd', {}, old ? `${size(old.length)} → ${size(value.length)}` : size(value.length)),
  );
  if (oldLease !== newLease || newLease) {
    const lease = oldLease === newLease ? newLease : `${oldLease || 'none'} → ${newLease || 'none'}`;
    facts.push(h('dt', {}, 'Time to live'), h('dd', { class: 'mono' }, lease));
  }
  const changes = old && equal(old, value) ? h('p', { class: 'muted' }, 'The value stays the same, but gets a new revision.') : valueDiff(old, value);
  const broken = old ? brokenJson(old, value) : null;
  const back = button('Back', () => showForm(state));
  const save = button(broken ? 'Save invalid JSON' : seen ? 'Save' : 'Create', () => write(state, problem, [back, save]), {
    class: broken ? 'danger' : 'primary',
  });
  dialog.content.replaceChildren(
    h('dl', { class: 'facts' }, facts),
    broken ? h('p', { class: 'notice error', role: 'alert' }, `The old value is valid JSON, the new one is not: ${broken}`) : '',
    changes,
    h('p', { class: 'muted' }, sentence),
    problem.element,
    h('div', { class: 'actions' }, back, save),
  );
  (broken ? back : save).focus();
}

/** Returns the parser's message if `value` is no JSON, but `old` is an object or a list. */
function brokenJson(old, value) {
  if (!/^\s*[[{]/.test(formatJson(toText(old) ?? '') ?? '')) return null;
  try {
    parseJson(toText(value) ?? '');
    return null;
  } catch (error) {
    return error.message;
  }
}

async function write(state, problem, buttons) {
  for (const one of buttons) one.disabled = true;
  problem.show('');
  try {
    await checkAccess('write', { key: state.key });
    // The write compares the key's revision, which counts as a read.
    await checkAccess('read', { key: state.key });
    const seconds = secondsOf(state.lease);
    // A second try uses the same lease.
    if (seconds) state.lease = leaseInput((await api.call('lease/grant', { TTL: String(seconds) })).ID);
    const options = state.lease ? { lease: hexToId(state.lease) } : {};
    const answer = await api.compareAndSet(state.key, state.seen, state.value, options).catch((error) => readAgain(state, error, problem));
    const { pair } = answer;
    if (answer.done) {
      toast(`${escape(state.key)} is at revision ${answer.revision}.`, 'good');
    } else if (pair && equal(fromBase64(pair.value), state.value) && leaseOf(pair) === state.lease) {
      // A browser or a proxy may also repeat a request by itself, and then meet the first attempt's write.
      const lost = state.isUnsure ? 'The outcome was unknown, so the key was read again. ' : '';
      toast(`${lost}${escape(state.key)} already has your value, at revision ${pair.mod_revision}.`, 'good');
    } else return showConflict(state, pair);
    state.dialog.close(state.key);
  } catch (error) {
    problem.show(`${api.explain(error)}${error.isUnsure ? ' It is safe to try again: the value is not written twice.' : ''}`);
    for (const one of buttons) one.disabled = false;
    buttons.at(-1).focus();
  }
}

/** Reads the key if a write's outcome is unknown. Returns { pair } if the key has changed, and otherwise throws `error`. */
async function readAgain(state, error, problem) {
  if (!error.isUnsure) throw error;
  state.isUnsure = true;
  problem.show(`${api.explain(error)} Reading the key again…`);
  const { pair } = await api.getPair(state.key).catch(() => Promise.reject(error));
  if (pair?.mod_revision === state.seen?.mod_revision) throw error;
  return { pair };
}

/** Shows a conflict with another change. `theirs` is the current pair, or null. */
function showConflict(state, theirs) {
  const { dialog, value, seen, isUnsure } = state;
  dialog.heading.textContent = isUnsure ? 'Changed in the meantime' : seen ? 'Changed by somebody else' : 'The key already exists';
  const outcome = isUnsure ? 'The outcome of your earlier attempt is unknown' : 'Nothing was written';
  const text = `${outcome}: the key ${theirs ? `has another value or lease, at revision ${theirs.mod_revision}` : 'was deleted'}.`;
  const notice = h('p', { class: 'notice', role: 'alert', tabIndex: -1 }, text);
  const sides = h('p', { class: 'muted' }, 'Lines with - are theirs, and lines with + are yours.');
  const again = button(theirs ? `Review against revision ${theirs.mod_revision}` : 'Review as new', () => {
    if (theirs && state.lease === leaseOf(state.seen)) state.lease = leaseOf(theirs);
    state.seen = theirs;
    state.title = theirs ? 'Edit key' : 'New key';
    showReview(state);
  });
  const leave = button('Keep theirs', (event) => dialog.dismiss(event, state.key));
  const changes = theirs ? [sides, valueDiff(fromBase64(theirs.value), value)] : [];
  dialog.content.replaceChildren(notice, ...changes, h('div', { class: 'actions' }, button('Back', () => showForm(state)), again, leave));
  // No button has the focus, because the user may be pressing Enter a second time.
  notice.focus();
}

/** Deletes a key after a confirmation, if it has not changed. Resolves to true if it is known to be deleted. */
export async function remove(key, seen) {
  const body = [
    h('p', {}, 'Delete this key?'),
    h('p', { class: 'mono block' }, escape(key)),
    h('p', { class: 'muted' }, `The key is deleted only if it is still at revision ${seen.mod_revision}.`),
  ];
  if (!(await confirm('Delete key', body, 'Delete'))) return false;
  const entries = [{ name: key, isFolder: false }];
  try {
    const answer = await api.compareAndSet(key, seen, null);
    if (answer.done) {
      const text = `${escape(key)} was deleted at revision ${answer.revision}.`;
      if (leaseOf(seen)) toast(`${text} It had a lease, so it cannot be restored here.`, 'good');
      else offerUndo(text, [{ revision: answer.revision, entries, keys: 1 }]);
      return true;
    }
    if (!answer.pair) {
      offerUndoIfDeleted(`${escape(key)} was already gone.`, entries, seen.mod_revision);
      return true;
    }
    toast(`Not deleted, because the key has changed: it is now at revision ${answer.pair.mod_revision}.`, 'error');
  } catch (error) {
    if (error.isUnsure) offerUndoIfDeleted(`${escape(key)}: ${api.explain(error)}`, entries, seen.mod_revision);
    else toast(api.explain(error), 'error');
  }
  return false;
}
