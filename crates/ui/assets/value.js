// Shows a value as text, JSON or hex, and an object of Kubernetes as YAML.

import { explain } from './api.js';
import { equal, hexDump, isReadable, escape, lineEndOf, size, toText, utf8 } from './bytes.js';
import { diffView } from './diff.js';
import { button, copy, h } from './dom.js';
import { kubernetesObject, mayBeObject } from './kubernetes.js';

/** Number of bytes of a value that are shown at first. */
const SHOWN_MAX = 32 * 1024;
const HEX_SHOWN_MAX = 4 * 1024;
/** Deeper JSON stays on one line, because its indentation would grow with the square of the depth. */
const DEPTH_MAX = 64;
const BYTE_ORDER_MARK = '\ufeff';

const TOKEN = /\s+|"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s"{}[\],:]+/gu;

/** Parses JSON, which may begin with a byte order mark. */
export function parseJson(text) {
  return JSON.parse(text.startsWith(BYTE_ORDER_MARK) ? text.slice(1) : text);
}

/**
 * Formats JSON as tokens [kind, text]. Returns null if the text is not JSON. Numbers and strings are not
 * parsed, because that would lose digits of large numbers.
 */
export function layOutJson(text) {
  try {
    parseJson(text);
  } catch {
    return null;
  }
  const tokens = text.match(TOKEN).filter((token) => token.trim() !== '');
  const out = text.startsWith(BYTE_ORDER_MARK) ? [['space', BYTE_ORDER_MARK]] : [];
  let depth = 0;
  const line = () => depth <= DEPTH_MAX && out.push(['space', `\n${'  '.repeat(depth)}`]);
  tokens.forEach((token, at) => {
    const next = tokens[at + 1];
    if (token === '{' || token === '[') {
      out.push(['mark', token]);
      const empty = next === '}' || next === ']';
      if (!empty) {
        depth++;
        line();
      }
    } else if (token === '}' || token === ']') {
      const before = tokens[at - 1];
      if (before !== '{' && before !== '[') {
        depth--;
        line();
      }
      out.push(['mark', token]);
    } else if (token === ',') {
      out.push(['mark', token]);
      line();
    } else if (token === ':') out.push(['mark', ': ']);
    else if (token.startsWith('"')) out.push([next === ':' ? 'name' : 'string', token]);
    else out.push(['literal', token]);
  });
  return out;
}

export function formatJson(text) {
  return layOutJson(text)
    ?.map(([, token]) => token)
    .join('') ?? null;
}

/** Returns the element that `render` makes of the objects in values. A value may be a Secret, so it waits for them. */
function withObjects(values, render) {
  const raw = () => render(values.map(() => null));
  if (!values.some(mayBeObject)) return raw();
  const box = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  Promise.all(values.map((bytes) => kubernetesObject(bytes))).then(
    (objects) => box.replaceChildren(render(objects)),
    (error) => box.replaceChildren(
      h('p', { class: 'notice error' }, explain(error)),
      button('Show the stored bytes', () => box.replaceChildren(raw())),
    ),
  );
  return box;
}

/** Shows the differences of two values. Either is null if the key does not exist then. */
export function valueDiff(before, after) {
  const note = (text) => h('p', { class: 'muted' }, text);
  if (before && after && equal(before, after)) return note('The values are the same.');
  const values = [before, after].map((bytes) => bytes ?? new Uint8Array(0));
  if (values.every((bytes) => bytes.length === 0)) return note('The value is empty.');
  const exactDiff = () => diffView(...exactTexts(values));
  return withObjects(values, (objects) => {
    const texts = objects.some(Boolean)
      ? objects.map((object, i) => object?.yaml.trimEnd() ?? exactTexts([values[i]])[0])
      : values.map((bytes) => (bytes.length ? formatJson(toText(bytes) ?? '') : ''));
    if (texts.includes(null)) return exactDiff();
    if (visible(texts[0]) !== visible(texts[1])) return diffView(...texts);
    const hidden = objects.some(Boolean) ? 'in their layout, or in fields that the YAML omits, such as managedFields' : 'in their layout, or in invisible characters';
    const reveal = button('Show the stored bytes', () => reveal.replaceWith(exactDiff()));
    return h('div', {}, note(`The values differ only ${hidden}.`), objects.some((object) => object?.is_secret) ? reveal : exactDiff());
  });
}

function visible(text) {
  return text.replace(/[^\P{C}\t\n]/gu, '');
}

/** Returns a text for each value, in which any difference between them can be seen: plain, escaped or hex. */
function exactTexts(values) {
  const texts = values.map(toText);
  if (texts.includes(null)) return values.map(hexDump);
  const isClear = texts.every(isReadable) && lineEndOf(texts.join(' '))?.endsWith('\n') && new Set(texts.map(visible)).size === texts.length;
  return isClear ? texts : values.map((bytes) => escape(bytes, true));
}

function kinds(bytes) {
  const text = toText(bytes);
  const json = text === null ? null : layOutJson(text);
  const best = text === null || !isReadable(text) ? 'Hex' : json && /^\s*[[{]/.test(text) ? 'JSON' : 'Text';
  return { text, json, best };
}

function asText(bytes, all) {
  const part = all ? bytes : bytes.subarray(0, SHOWN_MAX);
  const text = toText(bytes);
  if (text === null || !isReadable(text)) return [h('pre', {}, escape(part, true))];
  // The end may be in the middle of a character, which is then left out.
  return [h('pre', {}, new TextDecoder('utf-8', { ignoreBOM: true }).decode(part, { stream: true }))];
}

function asJson(json, all) {
  const pre = h('pre', { class: 'json' });
  let length = 0;
  for (const [kind, token] of json) {
    length += token.length;
    const excess = all ? 0 : Math.max(0, length - SHOWN_MAX);
    const part = token.slice(0, token.length - excess);
    pre.append(kind === 'space' || kind === 'mark' ? part : h('span', { class: `json-${kind}` }, part));
    if (excess) break;
  }
  return [pre];
}

function asHex(bytes, all) {
  return [h('pre', { class: 'hex' }, hexDump(all ? bytes : bytes.subarray(0, HEX_SHOWN_MAX)))];
}

/** Creates a viewer with a tab for each format of the value. */
export function valueView(bytes, label = 'Value') {
  return withObjects([bytes], ([object]) => tabsView(bytes, object, label));
}

function tabsView(bytes, object, label) {
  const { text, json, best } = kinds(bytes);
  let current = object ? 'YAML' : best;
  let all = false;
  const panel = h('div', { class: 'value', role: 'tabpanel', tabIndex: 0 });
  const more = button('Show all', () => {
    all = true;
    show();
    panel.focus();
  });
  const rest = h('p', { class: 'rest' });
  const tabs = [...(object ? ['YAML'] : []), 'Text', 'JSON', 'Hex'].map((name) =>
    button(name, () => choose(name), {
      role: 'tab',
      disabled: (name === 'JSON' && json === null) || (name !== 'YAML' && Boolean(object?.is_secret)),
      title: name === 'JSON' && json === null ? 'The value is not JSON' : null,
    }),
  );
  const list = h('div', { class: 'tabs', role: 'tablist', 'aria-label': `${label} as` }, tabs);
  list.addEventListener('keydown', (event) => {
    const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
    if (!step) return;
    event.preventDefault();
    const open = tabs.filter((tab) => !tab.disabled);
    const at = open.findIndex((tab) => tab.textContent === current);
    choose(open[(at + step + open.length) % open.length].textContent);
    open.find((tab) => tab.textContent === current).focus();
  });
  function choose(name) {
    current = name;
    show();
  }
  function show() {
    for (const tab of tabs) {
      const chosen = tab.textContent === current;
      tab.setAttribute('aria-selected', String(chosen));
      tab.tabIndex = chosen ? 0 : -1;
    }
    panel.setAttribute('aria-label', `${label} as ${current}`);
    const shown = current === 'YAML' ? utf8(object.yaml) : bytes;
    const length = current === 'JSON' ? json.reduce((sum, [, token]) => sum + token.length, 0) : shown.length;
    const most = current === 'Hex' ? HEX_SHOWN_MAX : SHOWN_MAX;
    const parts = { YAML: () => asText(shown, all), Text: () => asText(bytes, all), JSON: () => asJson(json, all), Hex: () => asHex(bytes, all) };
    panel.replaceChildren(...(bytes.length === 0 ? [h('p', { class: 'muted' }, 'empty')] : parts[current]()));
    const isCut = !all && length > most;
    rest.hidden = !isCut;
    rest.replaceChildren(`The first ${size(most)} of ${size(length)}. `, more);
  }
  show();
  const tools = h('span', { class: 'tools' }, h('span', { class: 'muted' }, size(bytes.length)));
  const reveal = button('Show the secret', async () => {
    try {
      object = await kubernetesObject(bytes, true);
    } catch (error) {
      panel.replaceChildren(h('p', { class: 'notice error' }, explain(error)));
      return;
    }
    for (const tab of tabs) tab.disabled = tab.textContent === 'JSON' && json === null;
    reveal.remove();
    show();
    panel.focus();
  }, { class: 'quiet' });
  if (object?.is_secret) tools.append(reveal);
  // The clipboard is only available with HTTPS or on localhost.
  if (text !== null && navigator.clipboard) {
    tools.append(button('Copy', () => copy(text, 'Value'), { class: 'quiet' }));
  }
  return h('div', { class: 'viewer' }, h('div', { class: 'viewer-head' }, list, tools), panel, rest);
}

/** Returns the beginning of a value as one line, for lists. */
export function preview(bytes, most = 120) {
  if (mayBeObject(bytes)) return `object, ${size(bytes.length)}`;
  const text = toText(bytes);
  if (text !== null && isReadable(text)) return `${text.slice(0, most).replace(/\r?\n/g, '\\n')}${text.length > most ? '…' : ''}`;
  const part = escape(bytes.subarray(0, most));
  return bytes.length > most ? `${part}…` : part;
}
