// The runbooks and the pages of the manual that they link to. It reads the part of Markdown that they use.

import * as api from './api.js';
import { h, poll, table } from './dom.js';

export const title = 'Runbooks';

/** The pages that the member serves. */
export const PAGES = [
  'runbooks', 'autopilot', 'backup', 'cluster', 'data-corruption', 'flags', 'kubernetes', 'kvctl', 'migration', 'mirror',
  'operations', 'production', 'sizing', 'multi-tenancy', 'tls', 'versions', 'SECURITY',
];
const RETRY_MS = 2_000;
/** A block of code, a heading, a table, or a paragraph or item with the lines that continue it. */
const BLOCK = /^ *```[^]*?```|^#.*|(?:^\|.*\n)+|^.+(?:\n(?! *(?:```|- |\d+\. )).+)*/gm;
const INLINE = /(`[^`]+`|\*\*[^*]+\*\*|\*\w[^*`]*\*|\[[^\]]+\]\([^)]+\))/;

/** Links to a target such as `docs/runbooks.md#leader`. Returns only the label if the member does not serve that page. */
export function manualLink(label, target, current = PAGES[0]) {
  const [file, section = ''] = target.split('#');
  const page = file ? file.replace(/^(?:docs|\.\.)\/|\.md$/g, '') : current;
  if (!PAGES.includes(page)) return label;
  return h('a', { href: `#/runbooks?${new URLSearchParams({ page, section })}` }, label);
}

export function show(root, parameters, signal) {
  const page = PAGES.find((name) => name === parameters.get('page')) ?? PAGES[0];
  const article = h('article', { class: 'manual' });
  root.append(article);
  const loaded = new AbortController();
  const load = async () => {
    try {
      fill(article, page, await api.getText(`ui/${page}.md`, signal), parameters.get('section'));
      loaded.abort();
    } catch (error) {
      article.replaceChildren(h('p', { class: 'notice error' }, `${page}.md could not be loaded. ${api.explain(error)} Trying again…`));
    }
  };
  poll(load, RETRY_MS, AbortSignal.any([signal, loaded.signal]));
}

function fill(article, page, markdown, section) {
  article.replaceChildren(...markdown.match(BLOCK).map((text) => block(text, page)));
  const heading = [...article.children].find(
    (child) => child.dataset.section === section || child.previousElementSibling?.dataset.aliases?.split(' ').includes(section),
  );
  if (!heading) scrollTo(0, 0);
  heading?.focus();
  heading?.scrollIntoView();
}

function block(text, page) {
  // A line of anchors gives further names to the next heading.
  if (text.startsWith('<a id=')) return h('span', { 'data-aliases': text.match(/[\w-]+(?=")/g).join(' ') });
  const lines = text.trimEnd().split('\n');
  const [, indent] = /^( *)```/.exec(text) ?? [];
  if (indent !== undefined) return h('pre', { class: 'panel' }, lines.slice(1, -1).map((line) => line.slice(indent.length)).join('\n'));
  const [, level, heading] = /^(#+) (.*)/.exec(text) ?? [];
  if (level) {
    const section = heading.toLowerCase().replace(/[^\w -]/g, '').replaceAll(' ', '-');
    return h(`h${level.length}`, { 'data-section': section, tabIndex: -1 }, inline(heading, page));
  }
  if (text.startsWith('|')) {
    const [heads, , ...rows] = lines.map((line) => line.split(/(?<!\\)\|/).slice(1, -1));
    const { element, body, label } = table(heads.join(), heads.map((head) => ({ label: head })));
    body.append(...rows.map((cells) => label(h('tr', {}, cells.map((cell) => h('td', {}, h('span', {}, inline(cell.replaceAll('\\|', '|'), page))))))));
    return element;
  }
  const [mark, start] = /^ *(?:-|(\d+)\.) /.exec(text) ?? [];
  if (mark) return h(start ? 'ol' : 'ul', { start }, h('li', {}, inline(text.slice(mark.length), page)));
  return h('p', {}, inline(text, page));
}

function inline(text, page) {
  return text.split(INLINE).map((part, i) => {
    if (i % 2 === 0) return part;
    if (part.startsWith('`')) return h('code', {}, part.slice(1, -1));
    if (part.startsWith('**')) return h('strong', {}, inline(part.slice(2, -2), page));
    if (part.startsWith('*')) return h('em', {}, part.slice(1, -1));
    const [label, target] = part.slice(1, -1).split('](');
    return manualLink(inline(label, page), target, page);
  });
}
