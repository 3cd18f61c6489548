// Folders of keys, as the member counts them, and what fills them.

import * as api from './api.js';
import { escape, fromBase64, size } from './bytes.js';
import { h, plural, svg, table } from './dom.js';

const SLASH = 47;

function percent(bytes) {
  return Array.from(bytes, (byte) => `%${byte.toString(16).padStart(2, '0')}`).join('');
}

/**
 * Counts keys by folder, from `from` on. With `containing` it returns the single keys that have these
 * bytes. Returns { entries, revision, next }. An entry is { name, keys, value, bytes, history, isFolder }, with the
 * size of its value if it is a single key. One without keys is the history of deleted ones.
 */
export async function loadFolders({ prefix, containing, revision, from, limit }, signal) {
  const query = [`prefix=${percent(prefix)}`, `limit=${limit}`, `depth=${containing ? 0 : 1}`];
  if (containing) query.push(`containing=${percent(containing)}`);
  if (revision) query.push(`revision=${revision}`);
  if (from) query.push(`from=${percent(from)}`);
  const answer = await api.getJson(`v1/folders?${query.join('&')}`, signal);
  const entries = answer.folders.map((folder) => {
    const name = fromBase64(folder.name);
    const isFolder = !containing && isFolderName(name) && name.length > prefix.length;
    return { name, keys: folder.keys, value: folder.value_bytes, bytes: folder.bytes, history: folder.history_bytes, isFolder };
  });
  return { entries, revision: answer.revision, next: answer.next ? fromBase64(answer.next) : null };
}

/** Returns true if a prefix is a folder. Any other prefix also matches its neighbours, as `web` matches `webhooks/`. */
export function isFolderName(prefix) {
  return prefix.at(-1) === SLASH;
}

/** Returns the folder in which a folder is, or nothing for one at the top. */
export function above(folder) {
  return folder.slice(0, folder.lastIndexOf(SLASH, folder.length - 2) + 1);
}

/** Returns a name without the folders in a prefix. A key that is named like its folder stays whole. */
export function inside(prefix, name) {
  // The path does not show a slash that is alone.
  const end = prefix.lastIndexOf(SLASH) + 1;
  return end > 1 && name.length > end ? name.subarray(end) : name;
}

export function folderIcon() {
  const outline = 'M1 3.5a1 1 0 0 1 1-1h4l1.5 2H14a1 1 0 0 1 1 1v7a1 1 0 0 1-1 1H2a1 1 0 0 1-1-1z';
  return svg('svg', { viewBox: '0 0 16 16', class: 'folder-icon', 'aria-hidden': 'true' }, svg('path', { d: outline }));
}

/** Returns links to the folders above a prefix, if there are any. `link` makes the URL of a prefix. */
export function pathView(prefix, link) {
  if (prefix.length === 0) return '';
  const steps = [h('a', { href: link(new Uint8Array(0)) }, 'All keys')];
  prefix.forEach((byte, i) => {
    if (byte !== SLASH || i === 0) return;
    const start = prefix.lastIndexOf(SLASH, i - 1);
    const name = escape(prefix.subarray(start <= 0 ? 0 : start + 1, i + 1));
    steps.push(h('a', { href: link(prefix.slice(0, i + 1)), class: 'mono' }, name));
  });
  return h('div', { class: 'path', role: 'navigation', 'aria-label': 'Parent folders' }, steps);
}

/** Shows the largest entries, with a bar for the share of each. */
export function sizesView(entries, link, shortName, isPartial) {
  const largest = entries.toSorted((a, b) => b.history - a.history).slice(0, 20);
  const most = Math.max(1, ...largest.map((entry) => entry.history));
  const columns = [
    { label: 'Name' },
    { label: 'Keys', class: 'number' },
    { label: 'Stored', class: 'number' },
    { label: 'With history', class: 'number' },
  ];
  const { element, body, label } = table('Space used in this folder', columns);
  for (const entry of largest) {
    const name = shortName(entry.name);
    const bar = h('meter', { min: 0, max: most, value: entry.history, 'aria-label': `Size of ${name}` });
    const cell = (text) => h('td', { class: 'number' }, text);
    const anchor = h('a', { class: 'mono', href: link(entry) }, name);
    body.append(
      label(
        h(
          'tr',
          {},
          h('th', { scope: 'row' }, h('div', { class: 'share' }, bar, anchor)),
          cell(entry.isFolder ? plural(entry.keys, 'key') : entry.keys ? '–' : 'deleted'),
          cell(size(entry.bytes)),
          cell(size(entry.history)),
        ),
      ),
    );
  }
  const note = isPartial ? h('p', { class: 'muted' }, `Covers only the first ${plural(entries.length, 'name')}. To rank them all, run `, h('code', {}, 'kvctl tree --by=size'), '.') : '';
  return [h('h2', {}, 'Space used in this folder'), element, note];
}
