// Shows changes as they happen, for one key or all keys with a prefix. The list has each change once and in order, even
// if the watch is interrupted or stopped. If changes were compacted in the meantime, it marks the gap.

import * as api from './api.js';
import { escape, fromBase64, leaseName, prefixRange, toBase64, unescape } from './bytes.js';
import { button, count, field, h, pause, problemBox } from './dom.js';
import { link } from './keys.js';
import { checkAccess, firstPrefix, formRange, mayRead, readable, session } from './session.js';
import { valueDiff, preview, valueView } from './value.js';

/** Maximum number of events in the list, and of events that wait while it is paused. */
const KEPT_MAX = 500;
const RETRY_MS = [500, 1_000, 2_000, 5_000];

export const title = 'Watch';

export function show(root, parameters, signal) {
  const view = new WatchView(root, signal);
  const { user } = session;
  view.open(parameters);
  return {
    // A new login of the same user, or a change to its roles, must not begin the list again.
    isKept: () => session.user === user && (view.running !== null || view.seen > 0),
    update: (changed) => view.open(changed),
    shortcuts: {
      '/': () => view.name.focus(),
      s: () => view.toggle(),
      p: () => view.hold(),
      c: () => view.clear(),
    },
  };
}

class WatchView {
  constructor(root, signal) {
    this.running = null;
    /** The form's request as JSON, and the one that continues the list. */
    this.asked = null;
    this.create = null;
    this.held = false;
    this.waiting = [];
    this.seen = 0;
    this.left = 0;
    signal.addEventListener('abort', () => this.running?.abort());
    this.name = h('input', { class: 'mono', name: 'key', spellcheck: false, autocomplete: 'off', placeholder: 'all keys' });
    this.exact = h('input', { type: 'checkbox', name: 'exact' });
    this.suggest();
    this.from = h('input', { class: 'mono', name: 'from', inputMode: 'numeric', placeholder: 'now', autocomplete: 'off' });
    this.start = h('button', { type: 'submit', class: 'primary', title: 'Start or stop (s)' }, 'Start');
    this.pause = button('Pause', () => this.hold(), { disabled: true, title: 'Pause or resume (p)' });
    this.problem = problemBox();
    this.state = h('p', { class: 'muted', role: 'status' }, 'Not started.');
    this.list = h('ol', { class: 'events', 'aria-label': 'Events, newest first' });
    const onsubmit = (event) => {
      event.preventDefault();
      this.toggle();
    };
    root.append(
      h('h1', { class: 'visually-hidden' }, 'Watch'),
      h(
        'form',
        { class: 'search', onsubmit },
        field('Prefix or key', this.name),
        h('label', { class: 'choice' }, this.exact, 'only this key'),
        field('From revision', this.from),
        this.start,
        this.pause,
        button('Clear', () => this.clear(), { title: 'Clear (c)' }),
      ),
      h('section', { class: 'panel', 'aria-label': 'Events' }, this.state, this.problem.element, this.list),
    );
  }

  /** Fills in a prefix or a key that the user may watch, unless it may watch all keys. */
  suggest() {
    if (mayRead(prefixRange(new Uint8Array(0)))) return;
    const prefix = firstPrefix();
    const key = prefix.length ? null : readable().find((range) => range.key)?.key;
    this.name.placeholder = formRange(prefix).text ?? '';
    this.name.value = escape(key ?? prefix);
    this.exact.checked = Boolean(key);
  }

  open(parameters) {
    const key = parameters.get('k');
    const given = key ?? parameters.get('p');
    if (given === null) return this.running && history.replaceState(null, '', this.url);
    this.from.value = parameters.get('from') ?? '';
    this.name.value = given || escape(firstPrefix());
    this.exact.checked = key !== null;
    this.stop();
    this.begin();
  }

  toggle() {
    if (this.running) this.stop();
    else this.begin();
  }

  stop() {
    this.running?.abort();
  }

  hold() {
    if (!this.running && !this.held) return;
    this.held = !this.held;
    this.pause.textContent = this.held ? 'Resume' : 'Pause';
    if (!this.held) {
      const waiting = this.waiting;
      this.waiting = [];
      for (const event of waiting) this.add(event);
    }
    this.tell();
  }

  clear() {
    if (!this.running) this.asked = null;
    this.list.replaceChildren();
    this.waiting = [];
    this.seen = 0;
    this.left = 0;
    this.tell();
  }

  tell(text) {
    this.text = text ?? this.text ?? 'Not started.';
    const parts = [this.text];
    if (this.seen) parts.push(`${count(this.seen)} ${this.seen === 1 ? 'event' : 'events'}`);
    if (this.held) parts.push(`paused, ${count(this.waiting.length)} waiting`);
    if (this.left) parts.push(`the oldest ${count(this.left)} are not kept`);
    this.state.textContent = parts.join(' · ');
  }

  request() {
    const key = unescape(this.name.value);
    const from = this.from.value.trim();
    if (from && !/^[1-9]\d{0,18}$/.test(from)) throw new Error('The revision must be a positive integer.');
    if (this.exact.checked && key.length === 0) throw new Error('Enter a key.');
    const range = this.exact.checked ? { key, end: null } : formRange(key);
    const create = { key: toBase64(range.key), prev_kv: true, progress_notify: true };
    if (range.end) create.range_end = toBase64(range.end);
    if (from) create.start_revision = from;
    return create;
  }

  begin() {
    let create;
    this.problem.show('');
    try {
      create = this.request();
    } catch (error) {
      this.problem.show(error.message);
      return;
    }
    if (JSON.stringify(create) !== this.asked) {
      this.clear();
      this.asked = JSON.stringify(create);
      this.create = create;
      this.since = create.start_revision;
    }
    const parameters = new URLSearchParams({ [this.exact.checked ? 'k' : 'p']: this.name.value });
    if (create.start_revision) parameters.set('from', this.from.value.trim());
    this.url = `#/watch?${parameters}`;
    history.replaceState(null, '', this.url);
    const running = new AbortController();
    this.running = running;
    this.start.textContent = 'Stop';
    this.start.classList.remove('primary');
    this.pause.disabled = false;
    this.run(this.create, running.signal).finally(() => {
      // Another watch may have begun since then.
      if (this.running !== running) return;
      this.running = null;
      this.start.textContent = 'Start';
      this.start.classList.add('primary');
      if (this.held) this.hold();
      this.pause.disabled = true;
    });
  }

  /** Watches until `signal`. After an interruption it continues from `create.start_revision`, which `take` advances. */
  async run(create, signal) {
    let failures = 0;
    const stopped = new Promise((resolve) => signal.addEventListener('abort', resolve));
    this.tell('Starting…');
    for (;;) {
      try {
        await checkAccess('read', { key: fromBase64(create.key), end: fromBase64(create.range_end) });
        for await (const answer of api.stream('watch', { create_request: create }, signal)) {
          failures = 0;
          if (answer.canceled && !answer.compact_revision) throw new api.ApiError(400, null, answer.cancel_reason || 'The member closed the watch.');
          this.take(answer, create);
          if (answer.canceled) break;
        }
        this.tell('The member closed the watch. Trying again…');
      } catch (error) {
        if (api.isAborted(error) || signal.aborted) return this.tell('Stopped.');
        if (!error.interrupted && !error.throttled && !error.needsUser) {
          this.problem.show(api.explain(error));
          return this.tell('Ended.');
        }
        this.tell(`Interrupted: ${api.explain(error)} Trying again…`);
      }
      await Promise.race([pause(RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]), stopped]);
      if (signal.aborted) return this.tell('Stopped.');
    }
  }

  take(answer, create) {
    const { header, events = [], compact_revision: compacted } = answer;
    if (answer.created) {
      this.since ??= header.revision;
      create.start_revision ??= String(BigInt(header.revision) + 1n);
    }
    if (compacted) this.receive({ gap: `Gap: changes from revision ${create.start_revision} until ${compacted} may be missing, because that history was compacted.` });
    for (const event of events) this.receive({ ...event, at: new Date() });
    this.seen += events.length;
    // While a watch catches up, the header is ahead of the events.
    const next = compacted ? BigInt(compacted) : BigInt(events.at(-1)?.kv.mod_revision ?? header.revision) + 1n;
    if (next > BigInt(create.start_revision) && (compacted || !answer.created)) create.start_revision = String(next);
    const isAhead = BigInt(create.start_revision) > BigInt(header.revision ?? 0) + 1n && !compacted;
    this.tell(`Watching since revision ${this.since}${isAhead ? `, but the member is only at revision ${header.revision}. If the cluster was restored, reload the page.` : ''}`);
  }

  receive(event) {
    if (!this.held) return this.add(event);
    this.waiting.push(event);
    if (this.waiting.length > KEPT_MAX) {
      this.waiting.shift();
      this.left++;
    }
  }

  add(event) {
    this.list.prepend(event.gap ? h('li', { class: 'notice', role: 'alert' }, event.gap) : eventRow(event));
    while (this.list.childElementCount > KEPT_MAX) {
      this.list.lastChild.remove();
      this.left++;
    }
  }
}

function eventRow(event) {
  const pair = event.kv;
  const key = fromBase64(pair.key);
  const gone = event.type === 'DELETE';
  const made = !gone && pair.version === '1';
  const kind = gone ? 'deleted' : made ? 'created' : 'changed';
  const value = fromBase64(pair.value);
  const details = h('details', {});
  details.append(
    h(
      'summary',
      {},
      h('time', { class: 'muted', dateTime: event.at.toISOString() }, event.at.toLocaleTimeString('en-GB')),
      h('span', { class: `tag ${kind}` }, kind),
      h('span', { class: 'mono name' }, escape(key)),
      h('span', { class: 'mono muted preview' }, gone ? '' : preview(value)),
      h('span', { class: 'muted rev' }, pair.mod_revision),
    ),
  );
  details.addEventListener('toggle', () => {
    if (!details.open || details.childElementCount > 1) return;
    const parts = [h('p', {}, h('a', { href: link({ key }) }, 'Open the key'))];
    if (pair.lease && pair.lease !== '0') parts.push(h('p', { class: 'muted' }, `Lease ${leaseName(pair.lease)}`));
    if (event.prev_kv && !gone) {
      parts.push(h('h4', {}, 'Changes'), valueDiff(fromBase64(event.prev_kv.value), value));
    }
    if (gone && event.prev_kv) parts.push(h('h4', {}, 'Previous value'), valueView(fromBase64(event.prev_kv.value)));
    if (!gone) parts.push(h('h4', {}, 'Value'), valueView(value));
    details.append(h('div', { class: 'version' }, parts));
  });
  return h('li', {}, details);
}
