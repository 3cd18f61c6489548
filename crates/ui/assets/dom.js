// Elements, dialogs and notices. Data is inserted as text, never as markup.

const SVG = 'http://www.w3.org/2000/svg';

function append(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false) continue;
    element.append(child instanceof Node ? child : document.createTextNode(String(child)));
  }
}

/**
 * Creates an element. Properties that begin with `on` are listeners. `class` and names with a dash are
 * attributes. All others are properties of the element.
 */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (value === null || value === undefined) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (name === 'class') element.className = value;
    else if (name.includes('-') || name === 'role' || name === 'for') {
      element.setAttribute(name, value);
    } else element[name] = value;
  }
  append(element, children);
  return element;
}

/** Creates an SVG element with these attributes. */
export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  append(element, children);
  return element;
}

/** Wraps a function, so that it is not called again while the promise that it has returned is pending. */
export function oneAtATime(work) {
  let running = null;
  return (...values) => (running ??= Promise.resolve(work(...values)).finally(() => (running = null)));
}

export function button(label, onclick, properties = {}) {
  return h('button', { type: 'button', onclick: oneAtATime(onclick), ...properties }, label);
}

const DOUBLE_CLICK_MS = 800;
const DOUBLE_CLICK_PIXELS = 4;

/** Keeps a double click, or a held Enter, from pressing a button that has only just appeared in its way. */
export function ignoreRepeatedPresses() {
  let last = { timeStamp: -Infinity };
  const onClick = (event) => {
    // A click by the keyboard has no position.
    if (event.detail === 0) return;
    const { target, timeStamp, clientX: x, clientY: y } = event;
    const isRepeated = timeStamp - last.timeStamp < DOUBLE_CLICK_MS && Math.hypot(x - last.x, y - last.y) <= DOUBLE_CLICK_PIXELS;
    if (isRepeated && target !== last.target && target.closest('button')) {
      event.preventDefault();
      event.stopPropagation();
    } else last = { target, timeStamp, x, y };
  };
  addEventListener('click', onClick, true);
  addEventListener('keydown', (event) => event.repeat && event.key === 'Enter' && !event.target.matches('textarea') && event.preventDefault(), true);
}

/** Makes the browser ask before it leaves or reloads the page, if `hasWork()` is true. Returns a function that ends this. */
export function askBeforeLeaving(hasWork = () => true) {
  const ask = (event) => hasWork() && event.preventDefault();
  addEventListener('beforeunload', ask);
  return () => removeEventListener('beforeunload', ask);
}

let ids = 0;

/** Creates a control with a label above it. Screen readers also read `hint`. */
export function field(label, control, hint) {
  control.id ||= `f${++ids}`;
  const note = hint ? h('span', { class: 'hint', id: `${control.id}-hint` }, hint) : null;
  if (note) control.setAttribute('aria-describedby', note.id);
  return h('div', { class: 'field' }, h('label', { for: control.id }, label), control, note);
}

/**
 * Creates a table. `columns` are { label, class }. Returns { element, body, label }. `label(row)` adds
 * the column's label to each cell, for narrow pages, where a row is shown as a list.
 */
export function table(caption, columns) {
  const body = h('tbody');
  const heads = columns.map((column) =>
    h('th', { scope: 'col', class: column.class }, column.label),
  );
  const element = h(
    'div',
    { class: 'scroll', tabIndex: 0, role: 'region', 'aria-label': caption },
    h(
      'table',
      {},
      h('caption', { class: 'visually-hidden' }, caption),
      h('thead', {}, h('tr', {}, heads)),
      body,
    ),
  );
  const label = (row) => {
    columns.forEach((column, i) => {
      if (row.cells[i]) row.cells[i].dataset.label = column.label;
    });
    return row;
  };
  return { element, body, label };
}

const TOASTS_MAX = 4;

/** Adds a notice, and removes the oldest of those that match `selector` if there are too many. */
function addToast(notice, selector) {
  const place = document.getElementById('toasts');
  [...place.querySelectorAll(selector)].slice(TOASTS_MAX - 1).forEach((old) => old.remove());
  place.prepend(notice);
}

/** Shows a notice for some seconds, without taking the focus. */
export function toast(text, kind = 'info') {
  const notice = h('div', { class: `toast ${kind}` }, text);
  addToast(notice, '.toast:not(.lasting)');
  setTimeout(() => notice.remove(), kind === 'error' ? 10_000 : 5_000);
}

/** Creates a notice that stays, unless its kind is `done` and newer ones displace it. With a list of `actions`, it can be dismissed. */
export function lastingToast() {
  const notice = h('div');
  addToast(notice, '.lasting.done');
  return {
    element: notice,
    show(kind, body, actions = null, onDismiss = () => {}) {
      const dismiss = () => {
        notice.remove();
        onDismiss();
      };
      notice.className = `toast lasting ${kind}`;
      notice.replaceChildren(h('div', {}, body));
      if (actions) notice.append(h('div', { class: 'actions' }, actions, button('Dismiss', dismiss, { class: 'quiet' })));
    },
  };
}

const FOCUSABLE =
  'button:not([disabled]), a[href], input:not([disabled]), textarea:not([disabled]), ' +
  'select:not([disabled]), summary, [tabindex]:not([tabindex="-1"])';

/** Keeps Tab inside a modal dialog. Otherwise the browser's own controls would follow the last one. */
function keepFocus(event, dialog) {
  if (event.key !== 'Tab') return;
  const all = [...dialog.querySelectorAll(FOCUSABLE)].filter((element) => element.checkVisibility());
  if (all.length === 0) return event.preventDefault();
  const edge = event.shiftKey ? all[0] : all[all.length - 1];
  if (document.activeElement === edge || !dialog.contains(document.activeElement)) {
    event.preventDefault();
    (event.shiftKey ? all[all.length - 1] : all[0]).focus();
  }
}

/**
 * Opens a modal dialog. Escape closes it, and the focus returns to the previous element. Returns
 * { element, content, close(result), dismiss(event, result), closed }. `closed` resolves to the result, or undefined if the
 * user cancelled. While `properties.isEdited()` is true, `dismiss`, Escape, the close button and a reload ask first.
 */
export function openDialog(title, properties = {}) {
  const before = document.activeElement;
  const heading = h('h2', { id: `d${++ids}` }, title);
  const content = h('div', { class: 'dialog-content' });
  const leave = button('×', dismiss, {
    class: 'quiet icon close',
    'aria-label': 'Close',
    title: 'Close (Esc)',
  });
  const element = h(
    'dialog',
    { 'aria-labelledby': heading.id, class: properties.class },
    h('div', { class: 'dialog-head' }, heading, leave),
    content,
  );
  const { promise: closed, resolve: settle } = Promise.withResolvers();
  const stopAsking = askBeforeLeaving(() => properties.isEdited?.());
  let result;
  function close(value) {
    result = value;
    element.close();
  }
  async function dismiss(event, value) {
    event.preventDefault();
    if (!properties.isEdited?.() || (await confirm('Discard your changes?', h('p', {}, 'They have not been saved.'), 'Discard'))) close(value);
  }
  // A browser does not let a page prevent every cancel event, so the key is handled too.
  element.addEventListener('keydown', (event) => (event.key === 'Escape' && !event.isComposing ? dismiss(event) : keepFocus(event, element)));
  element.addEventListener('cancel', (event) => event.cancelable && dismiss(event));
  element.addEventListener('close', () => {
    element.remove();
    stopAsking();
    if (before?.isConnected) before.focus({ preventScroll: true });
    settle(result);
  });
  document.body.append(element);
  element.showModal();
  return { element, heading, content, close, dismiss, closed };
}

/** Asks for confirmation of an action that cannot be undone. Resolves to true if the user agrees. */
export async function confirm(title, body, action, kind = 'danger') {
  const dialog = openDialog(title, { class: 'narrow' });
  const cancel = button('Cancel', () => dialog.close(false));
  dialog.content.append(
    ...[body].flat(),
    h(
      'div',
      { class: 'actions' },
      cancel,
      button(action, () => dialog.close(true), { class: kind }),
    ),
  );
  // Return selects the safe answer.
  cancel.focus();
  return (await dialog.closed) === true;
}

export function pause(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

/** Returns the result of `work`, which uses the browser's storage. If that is forbidden, the data lasts only as long as the page. */
export function withStorage(work) {
  try {
    return work();
  } catch {
    return null;
  }
}

/** Runs `work` now and every `interval` milliseconds while the page is visible, until `signal`. */
export function poll(work, interval, signal) {
  let timer = null;
  let running = false;
  const run = async () => {
    timer = null;
    if (signal.aborted || running) return;
    running = true;
    try {
      await work();
    } finally {
      running = false;
      if (!signal.aborted && !document.hidden) timer = setTimeout(run, interval);
    }
  };
  const wake = () => {
    if (!document.hidden && timer === null) run();
  };
  document.addEventListener('visibilitychange', wake, { signal });
  signal.addEventListener('abort', () => clearTimeout(timer));
  run();
}

const NAMED_MAX = 10;

/** Lists the first of `items` in a question. `name` returns the text of one. */
export function namesView(items, name) {
  const names = items.slice(0, NAMED_MAX).map(name);
  if (items.length > NAMED_MAX) names.push(`… and ${count(items.length - NAMED_MAX)} more`);
  return h('ul', { class: 'plain mono block' }, names.map((text) => h('li', {}, text)));
}

/** Creates a box for an error. It is hidden without a text. */
export function problemBox() {
  const element = h('div', { class: 'notice error', role: 'alert', hidden: true });
  return {
    element,
    show(text) {
      element.textContent = text;
      element.hidden = !text;
    },
  };
}

export async function copy(text, what) {
  try {
    await navigator.clipboard.writeText(text);
    toast(`${what} copied.`);
  } catch {
    toast('The browser does not allow this page to copy.', 'error');
  }
}

const RELATIVE = [
  [86_400, 'd'],
  [3_600, 'h'],
  [60, 'min'],
  [1, 's'],
];

/** Formats seconds with the two largest units. */
export function duration(seconds) {
  let left = Math.max(0, Math.round(seconds));
  const parts = [];
  for (const [length, unit] of RELATIVE) {
    const count = Math.floor(left / length);
    left -= count * length;
    if (count > 0 || (unit === 's' && parts.length === 0)) parts.push(`${count} ${unit}`);
    if (parts.length === 2) break;
  }
  return parts.join(' ');
}

const NUMBER = new Intl.NumberFormat('en', { maximumFractionDigits: 2 });

export function count(number) {
  return NUMBER.format(number);
}

export function plural(number, one, many = `${one}s`) {
  return `${count(number)} ${number === 1 ? one : many}`;
}
