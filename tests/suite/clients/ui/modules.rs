//! Tests the page's own modules in the browser.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use serde_json::json;

use super::turn;

/// Script that throws an exception at the first wrong result.
const CHECKS: &str = r#"
const base = new URL('./', document.baseURI);
const load = (name) => import(new URL(name, base));
const { escape, unescape, utf8, equal, prefixRange, keyAfter, compare, fromBase64, toBase64,
        fromHex, toHex, idToHex, hexToId, size } = await load('bytes.js');
const { diffLines } = await load('diff.js');
const { formatJson } = await load('value.js');
const { ranked } = await load('busiest.js');
const { parse } = await load('prometheus.js');
const { allows, allowsRange, describe, toPermission } = await load('permissions.js');
const { revisionAt } = await load('times.js');
const check = (good, what) => { if (!good) throw new Error(what); };
const same = (a, b, what) => check(JSON.stringify(a) === JSON.stringify(b), `${what}: ${JSON.stringify(a)}`);
const throws = (work, what) => { try { work(); } catch { return; } throw new Error(what); };

// Escaped, every sequence of bytes is itself again, and nothing unseen is left.
let state = 1;
const random = () => (state = (state * 48271) % 2147483647);
for (let round = 0; round < 3000; round++) {
  const odd = [92, 120, 110, 0xe2, 0x80, 0xae, 10, 13];
  const byte = () => (random() % 3 ? random() % 256 : odd[random() % odd.length]);
  const bytes = Uint8Array.from({ length: random() % 24 }, byte);
  for (const lines of [false, true]) {
    const text = escape(bytes, lines);
    check(equal(unescape(text), bytes), `escape ${[...bytes]}`);
    check(!/[^\P{C}\n\t]/u.test(text), `unseen ${[...bytes]}`);
  }
  check(equal(fromBase64(toBase64(bytes)), bytes), 'base64');
  check(equal(fromHex(toHex(bytes)), bytes), 'hex');
}
same(escape(utf8('grün/日本\u202e\\')), 'grün/日本\\xe2\\x80\\xae\\\\', 'escape');
for (const bad of ['\\', '\\x', '\\x1', '\\xgg', '\\q']) throws(() => unescape(bad), bad);
throws(() => fromHex('123'), 'hex');

same([...prefixRange(utf8('a')).end], [98], 'prefix');
same([...prefixRange(new Uint8Array([97, 255])).end], [98], 'prefix of 255');
same([...prefixRange(new Uint8Array([255])).end], [0], 'prefix of all');
same([...prefixRange(new Uint8Array([])).key], [0], 'no prefix');
same([...keyAfter(utf8('a'))], [97, 0], 'key after');
check(compare(utf8('a'), utf8('a\0')) < 0 && compare(utf8('b'), utf8('a\0')) > 0, 'order');

same(idToHex('18446744073709551615'), 'ffffffffffffffff', 'ID');
same(idToHex('-1'), 'ffffffffffffffff', 'negative ID');
same(hexToId('ffffffffffffffff'), '-1', 'hex ID');
same(hexToId('12345'), '74565', 'hex ID');
for (const bad of ['', 'xyz', '11111111111111111']) throws(() => hexToId(bad), bad);
same([size(0), size(999), size(1024), size(1536000)], ['0 B', '999 B', '1.00 KiB', '1.46 MiB'], 'size');

same(diffLines('a\nb\nc', 'a\nx\nc'), [[' ', 'a'], ['-', 'b'], ['+', 'x'], [' ', 'c']], 'diff');
same(diffLines('a', 'a'), null, 'no diff');
for (let round = 0; round < 200; round++) {
  const text = () => Array.from({ length: random() % 9 }, () => 'abc'[random() % 3]).join('\n');
  const [a, b] = [text(), text()];
  const rows = diffLines(a, b) ?? a.split('\n').map((line) => [' ', line]);
  same(rows.filter(([kind]) => kind !== '+').map(([, line]) => line).join('\n'), a, 'before');
  same(rows.filter(([kind]) => kind !== '-').map(([, line]) => line).join('\n'), b, 'after');
}

const long = '{"n":12345678901234567890,"s":"a, \\"b\\": {","e":{},"l":[],"x":[1,-2.5e9,true,null]}';
check(formatJson(long).includes('12345678901234567890'), 'large numbers stay');
check(formatJson(long).includes('"e": {},\n  "l": [],'), formatJson(long));
same(JSON.parse(formatJson(long)).s, 'a, "b": {', 'strings stay');
same(formatJson('{'), null, 'no JSON');

const text = '# HELP a_b words here\na_b{x="1\\"2",y="\\\\n"} 3\na_b 4\nh_bucket{le="0.1"} 10\nh_bucket{le="+Inf"} 20\n';
const { values, help } = parse(text);
same(values.get('a_b')[0].labels, { x: '1"2', y: '\\n' }, 'labels');
same(help.get('a_b'), 'words here', 'help');

const loads = [{ name: 'many', reads: 90, bytes: 1 }, { name: 'large', reads: 10, bytes: 99 }];
const ranks = ranked([1, 2].map(() => ({ seconds: 2, users: loads })), 'users');
same(ranks.map(({ name, reads }) => [name, reads]), [['large', 10], ['many', 90]], 'ranks');

const b64 = (text) => toBase64(utf8(text));
const permissions = [
  { key: b64('/a/'), range_end: b64('/a0') },
  { permType: 'WRITE', key: b64('k') },
  { permType: 'READWRITE', key: b64('m'), range_end: 'AA==' },
].map(toPermission);
const may = (what, key) => allows(permissions, what, utf8(key));
same([may('read', '/a/x'), may('write', '/a/x'), may('read', '/b')], [true, false, false], 'prefix');
same([may('write', 'k'), may('read', 'k'), may('write', 'kk')], [true, false, false], 'one key');
same([may('write', 'm'), may('read', 'zz'), may('read', 'l')], [true, true, false], 'open end');
const joined = [...permissions, toPermission({ key: b64('/a0'), range_end: b64('/c') })];
const reads = (key, end) => allowsRange(joined, 'read', { key: utf8(key), end: utf8(end) });
same([reads('/a/', '/a0'), reads('/a/x', '/c'), reads('n', '\0')], [true, true, true], 'ranges inside');
same([reads('/a', '/a0'), reads('/a/', '/d'), reads('/a/', '\0')], [false, false, false], 'ranges beyond');
same(permissions.map((one) => describe(one).text), ['the prefix /a/', 'the key k', 'from m on'], 'words');
const times = [[5, 1000], [9, 1600]];
same(['7', '10m', '700 s'].map((text) => revisionAt(text, times, 1_700_000)), ['7', '8', '8'], 'times');
const dates = ['0h 10m ago', '1970-01-01 00:20', '1970-01-01T01:20:00+01:00'];
same(dates.map((text) => revisionAt(text, times, 1_700_000)), ['8', '8', '8'], 'dates');
const first = [times, [[2, 1000]]].map((known) => revisionAt('2h', known, 1_700_000));
same(first, [null, '1'], 'before the first time');
const noon = new Date(2026, 4, 4, 12).getTime();
const noted = [[2, noon / 1000 - 82_000], [5, noon / 1000 - 60]];
same(['11:00', '13:00'].map((text) => revisionAt(text, noted, noon)), ['4', '1'], 'clocks');
const ahead = (seconds) => [[5, 1000], [9, 1700 + seconds]];
same([revisionAt('1m', ahead(5), 1_700_000), revisionAt('7', ahead(900), 1_700_000)], ['8', '7'], 'skew');
throws(() => revisionAt('1m', ahead(900), 1_700_000), 'a time in the future');
for (const bad of ['x', '0', '24:00', '1s']) throws(() => revisionAt(bad, times, 1_700_000), bad);
return 'good';
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn the_modules_keep_bytes_and_numbers_as_they_are() -> Result<()> {
    let turn = turn().await?;
    let cluster = Cluster::start(1, &[]).await?;
    let address = cluster.members[0].client_address();
    turn.browser.open(&format!("http://{address}/ui/"))?;
    let outcome = turn.browser.run(CHECKS)?;
    ensure!(outcome == json!("good"), "{outcome}");
    Ok(())
}
