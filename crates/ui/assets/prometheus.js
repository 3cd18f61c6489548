// Parses metrics in Prometheus' text format.

const LINE = /^([a-zA-Z_:][\w:]*)(?:\{(.*)\})?\s+(\S+)/;
const LABEL = /([a-zA-Z_]\w*)="((?:[^"\\]|\\.)*)"/g;
const ESCAPES = { n: '\n', '"': '"', '\\': '\\' };

/** Returns { values: Map(name -> [{ labels, value }]), help: Map(family -> text) }. */
export function parse(text) {
  const values = new Map();
  const help = new Map();
  for (const line of text.split('\n')) {
    if (line.startsWith('# HELP ')) {
      const [, family, words] = /^# HELP (\S+) ?(.*)$/.exec(line) ?? [];
      if (family) help.set(family, words);
      continue;
    }
    const match = line.startsWith('#') ? null : LINE.exec(line);
    if (!match) continue;
    const labels = {};
    for (const [, name, value] of (match[2] ?? '').matchAll(LABEL)) {
      labels[name] = value.replace(/\\(.)/g, (_, char) => ESCAPES[char] ?? char);
    }
    const series = values.get(match[1]) ?? [];
    series.push({ labels, value: Number(match[3].replace('Inf', 'Infinity')) });
    values.set(match[1], series);
  }
  return { values, help };
}
