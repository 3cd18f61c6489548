// The key browser: folders and keys, page by page, and the details of one key.

import * as api from './api.js';
import {
  equal, escape, fromBase64, keyAfter, leaseName, prefixRange, size, startsWith, toBase64, unescape,
} from './bytes.js';
import { button, copy, count, field, h, oneAtATime, plural, problemBox } from './dom.js';
import { edit, remove } from './editor.js';
import { above, folderIcon, inside, isFolderName, loadFolders, pathView, sizesView } from './folders.js';
import { historyView, outdatedNotice } from './history.js';
import { lifetime, showLifetimes } from './lifetime.js';
import { removeAll, selectionView } from './selection.js';
import { checkAccess, formRange, mayListLeases, mayWrite, readable, session, writesAtAll } from './session.js';
import { valueView } from './value.js';

const PAGE = 100;
/** Number of folders and keys that are ranked by size. It is the most that the member sends at once. */
const RANKED_MAX = 10_000;
/** Maximum number of keys in the list. Above it, the list starts again with the next page. */
const LISTED_MAX = 1_000;

export const title = 'Keys';

/** Ways to list the keys of a search. The first is the usual one without a text. */
const WAYS = [
  ['folders', 'in folders'],
  ['list', 'in one list'],
  ['containing', 'containing the text'],
];
/** Width of a page that shows the list beside a key. */
const WIDE = '(min-width: 761px)';

/** Returns the URL of a key or a search. */
export function link({ prefix, key, revision, way }) {
  const parameters = new URLSearchParams();
  if (way && way !== WAYS[0][0]) parameters.set('as', way);
  if (prefix?.length) parameters.set('p', escape(prefix));
  if (key) parameters.set('k', escape(key));
  if (revision) parameters.set('r', revision);
  const query = parameters.toString();
  return `#/keys${query ? `?${query}` : ''}`;
}

/** Returns the URL of the key or the prefix in a permission's description. */
export function rangeLink(range) {
  return link(range.key ? { key: range.key } : range);
}

function parse(parameters) {
  const bytes = (name) => {
    try {
      return unescape(parameters.get(name) ?? '');
    } catch {
      return new Uint8Array(0);
    }
  };
  const revision = parameters.get('r') ?? '';
  return {
    way: WAYS.find(([way]) => way === parameters.get('as'))?.[0] ?? WAYS[0][0],
    prefix: bytes('p'),
    key: parameters.has('k') ? bytes('k') : null,
    revision: /^[1-9]\d{0,18}$/.test(revision) ? revision : '',
  };
}

export function show(root, parameters, signal) {
  const view = new KeysView(root, signal);
  view.open(parse(parameters));
  document.addEventListener('keys-changed', () => view.reload(), { signal });
  return {
    update: (changed) => view.open(parse(changed)),
    shortcuts: {
      '/': () => view.search.focus(),
      n: () => view.create(),
      e: () => view.edit(),
      d: () => view.selection.remove() ?? view.remove(),
      r: () => view.reload(),
      w: () => view.watch(),
      j: () => view.step(1),
      k: () => view.step(-1),
      x: () => view.selection.toggle(),
    },
  };
}

class KeysView {
  constructor(root, signal) {
    this.signal = signal;
    this.removeAll = oneAtATime(this.removeAll.bind(this));
    this.at = null;
    this.pair = null;
    this.loading = new AbortController();
    this.search = h('input', {
      type: 'search',
      class: 'mono',
      spellcheck: false,
      autocomplete: 'off',
      placeholder: 'all keys',
      name: 'prefix',
    });
    // Who types a part of a name does not know where it is.
    this.search.addEventListener('input', () => {
      this.way.value = this.search.value ? 'containing' : 'folders';
    });
    this.way = h('select', { name: 'way' }, WAYS.map(([value, text]) => h('option', { value }, text)));
    this.revision = h('input', {
      class: 'mono',
      inputMode: 'numeric',
      placeholder: 'now',
      name: 'revision',
      autocomplete: 'off',
    });
    this.problem = problemBox();
    this.summary = h('p', { class: 'muted', role: 'status' });
    this.headed = h('span');
    this.heads = h('p', { class: 'keyheads', 'aria-hidden': 'true' }, h('span', {}, 'Key'), this.headed);
    this.path = h('div');
    this.list = h('ul', { class: 'keylist', 'aria-label': 'Keys' });
    this.list.addEventListener('keydown', (event) => this.arrow(event));
    this.selection = selectionView(this.list, (chosen) => this.removeAll(chosen));
    this.hints = h('div', { class: 'hints' });
    this.more = button(`Next ${PAGE}`, () => this.loadMore());
    this.detail = h('section', { class: 'detail panel', 'aria-label': 'Key', tabIndex: -1 });
    const form = h(
      'form',
      { class: 'search', role: 'search', onsubmit: (event) => this.submit(event) },
      field('Search', this.search),
      field('Keys', this.way),
      field('At revision', this.revision),
      h('button', { type: 'submit', class: 'primary' }, 'Search'),
      button('Changes…', () => this.compare(), { title: 'Show changes under this prefix' }),
      writesAtAll() ? button('New key…', () => this.create(), { title: 'New key (n)' }) : null,
    );
    this.columns = h(
      'div',
      { class: 'columns' },
      h(
        'section',
        { class: 'panel listing', 'aria-label': 'List of keys' },
        this.summary,
        this.problem.element,
        this.hints,
        this.selection.element,
        this.heads,
        this.list,
        this.more,
      ),
      this.detail,
    );
    root.append(h('h1', { class: 'visually-hidden' }, 'Keys'), this.path, form, this.columns);
  }

  submit(event) {
    event.preventDefault();
    try {
      const prefix = unescape(this.search.value);
      const revision = this.revision.value.trim();
      if (revision && !/^[1-9]\d{0,18}$/.test(revision)) throw new Error('The revision must be a positive integer.');
      const next = link({ prefix, revision, way: this.way.value });
      if (next === location.hash) this.reload();
      else location.hash = next;
    } catch (error) {
      this.problem.show(error.message);
    }
  }

  /** Shows the list and the key of the URL. Loads only the changed part. */
  open(to) {
    const before = this.at;
    this.at = to;
    this.columns.classList.toggle('open', to.key !== null);
    const sameSearch = before && link({ ...before, key: null }) === link({ ...to, key: null });
    if (!sameSearch) {
      this.search.value = escape(to.prefix);
      this.way.value = to.way;
      this.revision.value = to.revision;
      this.loadList();
    }
    if (!sameSearch || link(before) !== link(to)) this.loadKey();
  }

  reload() {
    this.loadList();
    this.loadKey();
  }

  loadList() {
    this.loading.abort();
    this.loading = new AbortController();
    this.list.replaceChildren();
    this.hints.replaceChildren();
    this.heads.hidden = true;
    this.headed.textContent = this.at.way === 'list' ? 'Revision' : 'Size';
    this.selection.clear();
    this.path.replaceChildren(this.at.way === 'folders' ? this.pathAbove() : '');
    this.shown = 0;
    this.total = null;
    this.entries = [];
    this.ranked = null;
    const { key, end } = listRange(this.at.prefix);
    this.from = this.at.way === 'list' ? key : null;
    this.end = end;
    this.more.hidden = true;
    return this.loadMore();
  }

  /** Links to the folders above, and offers to delete this one. */
  pathAbove() {
    const { prefix } = this.at;
    const path = pathView(prefix, (above) => link({ ...this.at, prefix: above, key: null }));
    if (isFolderName(prefix) && this.isChangeable() && mayWrite(prefix, prefixRange(prefix).end)) {
      const folder = { name: prefix, isFolder: true };
      path.append(button('Delete this folder…', () => this.removeAll([folder]), { class: 'quiet' }));
    }
    return path;
  }

  /** Returns true if the list shows the present, and the user may write. */
  isChangeable() {
    return this.at.revision === '' && writesAtAll();
  }

  async loadMore() {
    const { signal } = this.loading;
    this.problem.show('');
    if (this.list.childElementCount === 0) this.summary.textContent = 'Loading…';
    try {
      const { prefix, way } = this.at;
      await checkAccess('read', way === 'list' ? listRange(prefix) : prefixRange(way === 'containing' ? searchable(prefix) : prefix));
      if (signal.aborted || this.signal.aborted) return;
      if (way !== 'list') return await this.loadFolders(signal);
      const request = {
        key: toBase64(this.from),
        range_end: toBase64(this.end),
        limit: String(PAGE),
        keys_only: true,
      };
      if (this.at.revision) request.revision = this.at.revision;
      const answer = await api.call('kv/range', request, signal);
      if (signal.aborted || this.signal.aborted) return;
      this.addPage(answer);
    } catch (error) {
      if (!signal.aborted && !this.signal.aborted) this.refused(error);
    }
  }

  async loadFolders(signal) {
    const { prefix, revision, way } = this.at;
    const search = way === 'containing' ? { prefix: searchable(prefix), containing: prefix } : { prefix };
    const page = await loadFolders({ ...search, revision, from: this.from, limit: PAGE }, signal);
    if (signal.aborted || this.signal.aborted) return;
    this.entries.push(...page.entries);
    const existing = page.entries.filter((entry) => entry.keys > 0);
    this.addItems(existing.map((entry) => this.entry(entry)));
    this.from = page.next;
    this.more.hidden = page.next === null;
    const keys = this.entries.reduce((sum, entry) => sum + entry.keys, 0);
    const more = page.next === null ? '' : ' and more';
    this.summary.textContent = keys
      ? `${plural(keys, 'key')}${more} at revision ${page.revision}`
      : noKeysText(this.at);
    if (this.from !== null && way === 'folders' && this.at.key === null) {
      // The largest folder may be on a later page.
      this.ranked ??= await loadFolders({ prefix, revision, limit: RANKED_MAX }, signal);
      if (signal.aborted || this.signal.aborted) return;
    }
    this.showFirst();
    if (this.entries.length === 0 && prefix.length === 0 && this.at.key === null) this.showEmptyStore();
  }

  showEmptyStore() {
    if (!this.isChangeable()) return;
    const first = button('Create the first key…', () => this.create(), { class: 'primary' });
    this.detail.replaceChildren(h('div', { class: 'empty' }, h('p', {}, 'This store has no keys yet.'), first));
  }

  /** Uses the empty half: opens the first key, or shows what fills the folders. */
  showFirst() {
    if (this.at.key !== null || this.entries.length === 0 || !matchMedia(WIDE).matches) return;
    const { entries, next } = this.ranked ?? { entries: this.entries, next: this.from };
    const first = this.entries.find((entry) => entry.keys !== 0);
    if (entries.some((entry) => entry.isFolder) || (!first && this.at.way === 'folders')) {
      this.detail.replaceChildren(...sizesView(entries, (entry) => this.linkTo(entry), (name) => this.shortName(name), next !== null));
    } else if (first) {
      location.replace(link({ ...this.at, key: first.name }));
    }
  }

  /** Returns the URL of a key or a folder in the list. */
  linkTo({ name, isFolder }) {
    return link(isFolder ? { ...this.at, prefix: name, key: null } : { ...this.at, key: name });
  }

  entry(entry) {
    const { name, keys, value, isFolder } = entry;
    const anchor = h(
      'a',
      { href: this.linkTo(entry), tabIndex: -1, title: escape(name) },
      isFolder ? folderIcon() : null,
      h('span', { class: 'name mono' }, this.shortName(name)),
      h('span', { class: 'muted' }, isFolder ? plural(keys, 'key') : value === undefined ? '' : size(value)),
    );
    if (!isFolder) anchor.dataset.key = toBase64(name);
    return h('li', { class: isFolder ? 'folder' : null }, this.selector(entry), anchor);
  }

  /** Returns a name without the folder that the path above the list shows. */
  shortName(name) {
    return escape(this.at.way === 'folders' ? inside(this.at.prefix, name) : name);
  }

  /** Adds rows to the list, and then the time to live of their keys. It is not known for an earlier revision. */
  addItems(items) {
    if (this.list.childElementCount + items.length > LISTED_MAX) this.list.replaceChildren();
    this.list.append(...items);
    this.heads.hidden = this.list.childElementCount === 0;
    this.mark();
    if (this.at.revision) return;
    const anchors = items.map((item) => item.querySelector('a[data-key]')).filter(Boolean);
    const show = (i, text) => anchors[i].lastChild.before(h('span', { class: 'tag lifetime', title: 'Time to live' }, text));
    const signal = AbortSignal.any([this.signal, this.loading.signal]);
    showLifetimes(anchors.map((anchor) => anchor.dataset.key), show, signal).catch((error) => {
      if (!api.isAborted(error)) this.problem.show(`The TTLs could not be loaded. ${api.explain(error)}`);
    });
  }

  selector(entry) {
    const end = entry.isFolder ? prefixRange(entry.name).end : null;
    return this.isChangeable() && mayWrite(entry.name, end) ? this.selection.box(entry) : null;
  }

  addPage(answer) {
    const pairs = answer.kvs ?? [];
    // The first page has the count of the whole range, later pages that of the rest.
    this.total ??= Number(answer.count ?? 0);
    this.addItems(pairs.map((pair) => this.item(pair)));
    this.shown += pairs.length;
    if (pairs.length) this.from = keyAfter(fromBase64(pairs[pairs.length - 1].key));
    this.more.hidden = !answer.more;
    const first = this.shown - this.list.childElementCount + 1;
    const range = this.shown === this.total && first === 1 ? '' : `${count(first)}–${count(this.shown)} of `;
    this.summary.textContent = this.total
      ? `${range}${count(this.total)} ${this.total === 1 ? 'key' : 'keys'} at revision ${this.at.revision || answer.header.revision}`
      : noKeysText(this.at);
    this.entries = pairs.slice(0, 1).map((pair) => ({ name: fromBase64(pair.key) }));
    this.showFirst();
  }

  item(pair) {
    const key = fromBase64(pair.key);
    const anchor = h(
      'a',
      { href: link({ ...this.at, key }), tabIndex: -1 },
      h('span', { class: 'name mono' }, escape(key)),
      h('span', { class: 'muted', title: 'Revision of its last change' }, pair.mod_revision),
    );
    anchor.dataset.key = pair.key;
    return h('li', {}, this.selector({ name: key, isFolder: false }), anchor);
  }

  /** Marks the open key. One entry can be reached by Tab, the others by the arrow keys. */
  mark() {
    const open = this.at.key && toBase64(this.at.key);
    let reachable = null;
    for (const anchor of this.list.querySelectorAll('a')) {
      const isOpen = anchor.dataset.key === open;
      if (isOpen) anchor.setAttribute('aria-current', 'true');
      else anchor.removeAttribute('aria-current');
      anchor.tabIndex = -1;
      if (isOpen || reachable === null) reachable = anchor;
    }
    if (reachable) reachable.tabIndex = 0;
  }

  arrow(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const anchors = [...this.list.querySelectorAll('a')];
    const at = anchors.indexOf(document.activeElement);
    const to = { Home: 0, End: anchors.length - 1 }[event.key] ?? (step ? at + step : null);
    if (to === null || !anchors[to]) return;
    event.preventDefault();
    for (const anchor of anchors) anchor.tabIndex = -1;
    anchors[to].tabIndex = 0;
    anchors[to].focus();
  }

  /** Opens the next or the previous key of the list. */
  step(by) {
    const anchors = [...this.list.querySelectorAll('a')];
    const at = anchors.findIndex((anchor) => anchor.hasAttribute('aria-current'));
    const next = anchors[at < 0 ? 0 : at + by];
    if (!next) return;
    next.scrollIntoView({ block: 'nearest' });
    location.hash = next.getAttribute('href');
  }

  refused(error) {
    this.summary.textContent = '';
    this.problem.show(api.explain(error));
    if (!error.denied) return;
    const ranges = readable();
    if (ranges.length === 0) return;
    // The list below says it better than the error's hint does.
    this.problem.show(api.explain(api.denial()));
    const { prefix, way } = this.at;
    const isAbove = prefix.length === 0 || ranges.some((range) => range.prefix?.length > prefix.length && startsWith(range.prefix, prefix));
    // The view opens at the top, and links to the folders above a tenant's own. Neither is the user's mistake.
    if (isAbove || way === 'containing') this.problem.show('');
    const outermost = outermostPrefix();
    if (prefix.length === 0 && outermost?.length) location.replace(link({ ...this.at, prefix: outermost }));
    // Only the list can show a range that is not a prefix.
    if (way === 'folders' && listRange(prefix).text) location.replace(link({ ...this.at, way: 'list' }));
    const item = (range) => (range.prefix ? h('a', { href: rangeLink(range) }, range.text) : range.text);
    this.hints.replaceChildren(
      h('p', {}, way === 'containing' ? `Begin the search with a prefix that ${session.user} may read:` : `${session.user} may read:`),
      h('ul', { class: 'plain mono' }, ranges.map((range) => h('li', {}, item(range)))),
    );
  }

  async loadKey() {
    const { key, revision } = this.at;
    this.pair = null;
    this.mark();
    this.keyLoading?.abort();
    this.keyLoading = new AbortController();
    const { signal } = this.keyLoading;
    if (key === null) {
      this.detail.replaceChildren(h('p', { class: 'empty' }, 'Choose a key to see its value.'));
      return;
    }
    try {
      await checkAccess('read', { key });
      const { pair, revision: now } = await api.getPair(key, { revision, signal });
      if (signal.aborted || this.signal.aborted) return;
      this.pair = pair;
      this.showKey(key, pair, revision || now, signal);
      if (!revision) this.detail.firstChild.after(outdatedNotice(key, pair, () => this.reload(), AbortSignal.any([signal, this.signal])));
    } catch (error) {
      if (signal.aborted || this.signal.aborted) return;
      this.detail.replaceChildren(this.head(key, []), h('p', { class: 'notice error', role: 'alert' }, api.explain(error)));
    }
  }

  head(key, actions) {
    const back = h('a', { class: 'back', href: link({ ...this.at, key: null }) }, '← All keys');
    const name = h('h2', { class: 'mono keyname', tabIndex: -1 }, escape(key));
    return h('div', { class: 'detail-head' }, back, name, h('div', { class: 'actions' }, actions));
  }

  /** Shows a key. `pair` is its state at the revision `at`. */
  showKey(key, pair, at, signal) {
    const past = this.at.revision !== '';
    const writable = mayWrite(key);
    if (!pair) {
      const text = past ? `There was no such key at revision ${this.at.revision}.` : 'There is no such key.';
      const make = writable && !past ? [button('Create…', () => this.create(key))] : [];
      const revive = writable && !past ? (old) => this.create(key, old) : null;
      this.detail.replaceChildren(
        this.head(key, make),
        h('p', { class: 'empty' }, text),
        h('h3', {}, 'History'),
        historyView(key, null, at, revive, signal),
      );
      return;
    }
    const actions = [];
    if (writable && !past) {
      actions.push(
        button('Edit…', () => this.edit(), { title: 'Edit (e)' }),
        button('Delete…', () => this.remove(), { class: 'danger', title: 'Delete (d)' }),
      );
    }
    actions.push(h('a', { class: 'button', href: `#/watch?k=${encodeURIComponent(escape(key))}`, title: 'Watch (w)' }, 'Watch'));
    if (navigator.clipboard) {
      actions.push(button('Copy key', () => copy(escape(key), 'Key'), { class: 'quiet' }));
    }
    const notes = [];
    if (past) notes.push(h('p', { class: 'notice' }, `This is the state at revision ${this.at.revision}. It cannot be changed.`));
    else if (!writable) notes.push(h('p', { class: 'notice' }, `Read only: ${session.user} has no permission to write this key.`));
    const value = fromBase64(pair.value);
    const restore = writable && !past ? (old) => this.edit(old) : null;
    this.detail.replaceChildren(
      this.head(key, actions),
      ...notes,
      facts(pair, value, AbortSignal.any([signal, this.signal])),
      valueView(value),
      h('h3', {}, 'History'),
      historyView(key, pair, at, restore, signal),
    );
  }

  /** Opens the editor for a new key. `value` is the initial value. */
  async create(key = null, value = undefined) {
    if (!writesAtAll()) return;
    const begin = key ?? (this.at.prefix.length ? this.at.prefix : null);
    const made = await edit({ key: begin, value });
    if (made) this.changed(made);
  }

  async edit(value) {
    if (!this.pair || this.at.revision || !mayWrite(this.at.key)) return;
    const seen = this.pair;
    const done = await edit({ key: this.at.key, seen, value: value ?? fromBase64(seen.value) });
    if (done) this.changed(done);
  }

  async remove() {
    if (!this.pair || this.at.revision || !mayWrite(this.at.key)) return;
    const gone = await remove(this.at.key, this.pair);
    if (gone) this.changed(null);
    else this.loadKey();
  }

  async removeAll(entries) {
    if (!(await removeAll(entries))) return;
    const { way, prefix, key } = this.at;
    const isGone = (name) => entries.some((one) => (one.isFolder ? startsWith(name, one.name) : equal(name, one.name)));
    // The folder above is shown instead of one without keys.
    if (way === 'folders' && prefix.length && isGone(prefix)) location.hash = link({ ...this.at, prefix: above(prefix), key: null });
    else this.changed(key && isGone(key) ? null : key);
  }

  changed(key) {
    const next = link({ ...this.at, revision: '', key });
    this.loadList();
    if (next === link(this.at)) this.loadKey();
    else location.hash = next;
  }

  compare() {
    location.hash = `#/changes?p=${encodeURIComponent(escape(this.at.way === 'containing' ? '' : this.at.prefix))}`;
  }

  watch() {
    const { key, prefix } = this.at;
    location.hash = `#/watch?${key ? 'k' : 'p'}=${encodeURIComponent(escape(key ?? prefix))}`;
  }
}

function noKeysText({ prefix }) {
  return `No keys here.${prefix.length ? ' The search matches only names, in their exact case. To search values too, use kvctl find.' : ''}`;
}

/** Returns the range of the list. With several permissions, showing only the first would hide the others. */
function listRange(prefix) {
  return readable().length === 1 ? formRange(prefix) : prefixRange(prefix);
}

/** Returns the prefix that contains all keys that the user may read, if one of its permissions has it. */
function outermostPrefix() {
  const ranges = readable();
  return ranges.find(({ prefix, key }) => prefix && !key && ranges.every((range) => range.prefix && startsWith(range.prefix, prefix)))?.prefix;
}

/**
 * Returns the prefix below which the user may search for a text: the shortest one that is readable and at its
 * beginning, or else the user's only one. Empty if all keys are readable, or if there is no such prefix.
 */
function searchable(text) {
  const around = readable().filter(({ prefix, key }) => prefix && !key && startsWith(text, prefix)).map(({ prefix }) => prefix);
  return around.toSorted((a, b) => a.length - b.length)[0] ?? outermostPrefix() ?? new Uint8Array(0);
}

function facts(pair, value, signal) {
  const rows = [
    ['Created', `revision ${pair.create_revision}`],
    ['Changed', `revision ${pair.mod_revision}`],
    ['Version', pair.version],
    ['Size', size(value.length)],
  ];
  if (pair.lease && pair.lease !== '0') {
    const lease = leaseName(pair.lease);
    const id = mayListLeases() ? h('a', { href: `#/leases?id=${lease}` }, lease) : lease;
    rows.push(['Time to live', [lifetime(pair.lease, signal), ' by lease ', h('span', { class: 'mono' }, id)]]);
  }
  return h('dl', { class: 'facts inline' }, rows.map(([name, text]) => h('div', {}, h('dt', {}, name), h('dd', {}, text))));
}
