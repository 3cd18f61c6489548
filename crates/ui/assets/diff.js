// The differences between two texts, line by line.

import { h } from './dom.js';

/** If more lines than this are added or removed, all lines from the first change to the last are shown as replaced. */
const EDITS_MAX = 2_000;
const CONTEXT = 3;

/** Returns rows [' ' | '-' | '+', line], or null if the texts are the same. */
export function diffLines(before, after) {
  const [a, b] = [before, after].map((text) => (text ? text.split('\n') : []));
  let start = 0;
  while (start < a.length && start < b.length && a[start] === b[start]) start++;
  let end = 0;
  while (
    end < a.length - start &&
    end < b.length - start &&
    a[a.length - 1 - end] === b[b.length - 1 - end]
  ) {
    end++;
  }
  if (start === a.length && start === b.length) return null;
  const same = (lines) => lines.map((line) => [' ', line]);
  return same(a.slice(0, start)).concat(middle(a.slice(start, a.length - end), b.slice(start, b.length - end)), same(a.slice(a.length - end)));
}

/**
 * Finds the fewest edits with Myers' algorithm. After each number of edits, `paths` has the path that gets farthest for each
 * number of removals. A path has passed `i` lines of `a` and `j` of `b`, and links to the one that was an edit shorter.
 */
function middle(a, b) {
  const extend = (previous, kind, i, j) => {
    const from = i;
    while (i < a.length && a[i] === b[j]) [i, j] = [i + 1, j + 1];
    return { previous, kind, from, i, j };
  };
  let paths = [extend(null, null, 0, 0)];
  while (paths.length <= EDITS_MAX) {
    const complete = paths.find(({ i, j }) => i === a.length && j === b.length);
    if (complete) return rowsOf(complete, a, b);
    paths = [...paths, null].map((adding, removals, all) => {
      const removing = all[removals - 1];
      return adding && (!removing || adding.i > removing.i) ? extend(adding, '+', adding.i, adding.j + 1) : extend(removing, '-', removing.i + 1, removing.j);
    });
  }
  return [...a.map((line) => ['-', line]), ...b.map((line) => ['+', line])];
}

function rowsOf(path, a, b) {
  const rows = [];
  for (let step = path; step; step = step.previous) {
    for (let i = step.i - 1; i >= step.from; i--) rows.push([' ', a[i]]);
    if (step.kind) rows.push([step.kind, step.kind === '-' ? a[step.previous.i] : b[step.previous.j]]);
  }
  return rows.reverse();
}

/** Returns the rows to show: changes with some lines around them. 'gap' rows have the number of omitted lines. */
function withContext(rows) {
  const shown = [];
  rows.forEach((row, at) => {
    if (rows.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some(([kind]) => kind !== ' ')) shown.push(row);
    else if (shown.at(-1)?.[0] === 'gap') shown.at(-1)[1]++;
    else shown.push(['gap', 1]);
  });
  return shown;
}

const CLASSES = { ' ': 'same', '-': 'gone', '+': 'new', gap: 'gap' };
const SPOKEN = { '-': 'removed: ', '+': 'added: ' };
const ROWS_MAX = 2_000;

/** Returns the differences of two texts that are not the same, as an element. */
export function diffView(before, after) {
  const shown = withContext(diffLines(before, after));
  const lines = shown.slice(0, ROWS_MAX).map(([kind, line]) => {
    if (kind === 'gap') {
      return h('div', { class: 'gap' }, `… ${line} unchanged ${line === 1 ? 'line' : 'lines'}`);
    }
    const spoken = SPOKEN[kind];
    return h(
      'div',
      { class: CLASSES[kind] },
      h('span', { class: 'mark', 'aria-hidden': 'true' }, kind),
      spoken ? h('span', { class: 'visually-hidden' }, spoken) : null,
      line || ' ',
    );
  });
  if (shown.length > ROWS_MAX) {
    lines.push(h('div', { class: 'gap' }, `… ${shown.length - ROWS_MAX} more lines`));
  }
  return h('div', { class: 'diff', tabIndex: 0, role: 'region', 'aria-label': 'Changes' }, lines);
}
