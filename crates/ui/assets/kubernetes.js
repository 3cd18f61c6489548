// Shows the objects that a Kubernetes API server stores as YAML, as kvctl does without a schema: kind and metadata
// by name, and other fields by their protobuf number.

import { isReadable, size, startsWith, toBase64, toText, utf8 } from './bytes.js';

const MAGIC = utf8('k8s\0');
/** The start of `k8s:enc:PROVIDER:VERSION:KEY:` and the encrypted bytes. */
const ENCRYPTED = utf8('k8s:enc:');
/** The start of a Secret with --storage-media-type=application/json. */
const JSON_SECRET = utf8('{"kind":"Secret","apiVersion":"v1"');
/** Depth below which messages are shown as bytes. */
const DEPTH_MAX = 40;
/** Makes the marks of hidden values differ from page to page, so that they do not help to guess a value. */
const SALT = crypto.getRandomValues(new Uint32Array(1))[0];

// A type maps the number of a field to [name, type, isRepeated]. The type of a single value is a word.
const OWNER = { 1: ['kind'], 3: ['name'], 4: ['uid'], 5: ['apiVersion'], 6: ['controller', 'boolean'], 7: ['blockOwnerDeletion', 'boolean'] };
const METADATA = {
  1: ['name'],
  2: ['generateName'],
  3: ['namespace'],
  4: ['selfLink'],
  5: ['uid'],
  6: ['resourceVersion'],
  7: ['generation'],
  8: ['creationTimestamp', 'time'],
  9: ['deletionTimestamp', 'time'],
  10: ['deletionGracePeriodSeconds'],
  11: ['labels', 'map'],
  12: ['annotations', 'map'],
  13: ['ownerReferences', OWNER, true],
  14: ['finalizers', 'text', true],
  15: ['clusterName'],
  17: ['managedFields'],
};
const OBJECT = { 1: ['metadata', METADATA] };
const SECRET = { ...OBJECT, 2: ['data', 'map'], 3: ['type'], 4: ['stringData', 'map'], 5: ['immutable', 'boolean'] };

/** Returns { yaml, title, isSecret } for a value of an API server, and null for any other value. */
export function kubernetesObject(bytes, showsSecrets = false) {
  if (startsWith(bytes, ENCRYPTED)) {
    const provider = /^\w*/.exec(String.fromCharCode(...bytes.subarray(ENCRYPTED.length, ENCRYPTED.length + 16)))[0];
    const title = `<encrypted with ${provider}, ${size(bytes.length)}, ${mark(bytes)}>`;
    return { yaml: title, title, isSecret: false };
  }
  const object = startsWith(bytes, MAGIC) ? unwrap(bytes.subarray(MAGIC.length)) : startsWith(bytes, JSON_SECRET) ? fromJson(bytes) : null;
  if (!object) return null;
  const metadata = object.get('metadata') instanceof Map ? object.get('metadata') : new Map();
  // As kubectl does, because they are longer than the object.
  metadata.delete('managedFields');
  const isSecret = object.get('kind') === 'Secret';
  // `kubectl apply` keeps a copy of the data in an annotation.
  if (isSecret && !showsSecrets) [object.get('data'), object.get('stringData'), metadata.get('annotations')].forEach(hide);
  const title = [object.get('kind'), metadata.get('name') ?? ''].map(scalar).join(' ');
  return { yaml: lines(object).join('\n'), title, isSecret };
}

function fromJson(bytes) {
  const toMap = (_, value) => (value && typeof value === 'object' && !Array.isArray(value) ? new Map(Object.entries(value)) : value);
  try {
    return JSON.parse(toText(bytes), toMap);
  } catch {
    return null;
  }
}

function hide(map) {
  if (map instanceof Map) map.forEach((value, name) => map.set(name, `<hidden, ${mark(utf8(String(value)))}>`));
}

/** Returns a mark that changes with a value, so that a diff shows the change. */
function mark(bytes) {
  const hash = bytes.reduce((sum, byte) => Math.imul(sum ^ byte, 16_777_619), SALT);
  return `mark ${(hash >>> 0).toString(16).padStart(8, '0')}`;
}

/** Reads a `runtime.Unknown`: field 1 has the API version and the kind, and field 2 the object. */
function unwrap(bytes) {
  const envelope = fields(bytes);
  const types = fields(bytesOf(envelope, 1));
  const [apiVersion, kind] = [1, 2].map((number) => text(bytesOf(types, number)));
  if (!kind) return null;
  const body = fields(bytesOf(envelope, 2));
  const rest = body ? message(body, kind === 'Secret' && apiVersion === 'v1' ? SECRET : OBJECT, 0) : [['damaged', mark(bytes)]];
  return new Map([['apiVersion', apiVersion], ['kind', kind], ...rest]);
}

/** Splits a message into a Map from each field's number to its contents, BigInts or bytes. Returns null if it is none. */
function fields(bytes) {
  let at = 0;
  const varint = () => {
    let value = 0n;
    for (let shift = 0n; at < bytes.length && shift < 70n; shift += 7n) {
      value |= BigInt(bytes[at] & 127) << shift;
      if (bytes[at++] < 128) return value;
    }
    return null;
  };
  const take = (length) => (length === null || length > bytes.length - at ? null : bytes.subarray(at, (at += Number(length))));
  const found = new Map();
  while (at < bytes.length) {
    const key = varint() ?? 0n;
    const [number, wireType] = [Number(key >> 3n), Number(key & 7n)];
    const content = wireType === 0 ? varint() : wireType === 1 ? take(8) : wireType === 2 ? take(varint()) : null;
    if (number === 0 || content === null) return null;
    if (!found.has(number)) found.set(number, []);
    found.get(number).push(content);
  }
  return found;
}

function bytesOf(found, number) {
  const last = found?.get(number)?.at(-1);
  return last instanceof Uint8Array ? last : new Uint8Array(0);
}

function message(found, type, depth) {
  const map = new Map();
  for (const [number, contents] of [...found].sort(([a], [b]) => a - b)) {
    const [name = number, shape = type[number] && 'text', isRepeated] = type[number] ?? [];
    const values = contents.map((content) => decode(content, shape, depth));
    const value = shape === 'map' ? new Map(values.filter(Array.isArray)) : isRepeated || values.length > 1 ? values : values[0];
    // The API server also writes the fields that are not set.
    if (value !== '') map.set(name, value);
  }
  return map;
}

function decode(content, shape, depth) {
  if (typeof content === 'bigint') return shape === 'boolean' ? content !== 0n : BigInt.asIntN(64, content);
  // A message nearly always has a control character, as its first tag or length.
  const isText = shape ? shape === 'text' : content.subarray(0, 2).every((byte) => byte >= 32) && readable(content) !== null;
  const found = isText || depth >= DEPTH_MAX ? null : fields(content);
  if (!found) return text(content);
  if (shape === 'map') return [1, 2].map((number) => text(bytesOf(found, number)));
  if (shape !== 'time') return message(found, shape ?? {}, depth + 1);
  const time = new Date(Number(found.get(1)?.[0] ?? NaN) * 1_000);
  return time.toJSON()?.replace('.000', '') ?? '';
}

function readable(bytes) {
  const decoded = toText(bytes);
  return decoded !== null && isReadable(decoded) ? decoded : null;
}

function text(bytes) {
  return readable(bytes) ?? `base64:${toBase64(bytes)}`;
}

/** Returns the lines of a value in YAML. */
function lines(value) {
  const indented = (line) => `  ${line}`;
  if (Array.isArray(value) && value.length) return value.flatMap((item) => lines(item).map((line, i) => (i ? indented(line) : `- ${line}`)));
  if (!(value instanceof Map && value.size)) return [scalar(value)];
  return [...value].flatMap(([name, item]) => {
    if (Array.isArray(item) && item.length) return [`${scalar(name)}:`, ...lines(item)];
    if (item instanceof Map && item.size) return [`${scalar(name)}:`, ...lines(item).map(indented)];
    if (!isBlock(item)) return [`${scalar(name)}: ${scalar(item)}`];
    return [`${scalar(name)}: |${item.endsWith('\n') ? '' : '-'}`, ...item.replace(/\n$/, '').split('\n').map(indented)];
  });
}

/** Returns true for a text of several lines that YAML can show as they are. */
function isBlock(value) {
  return typeof value === 'string' && value.includes('\n') && isReadable(value) && !/^\s|\r|\n\n$/.test(value);
}

function scalar(value) {
  if (typeof value !== 'string') return value instanceof Map ? '{}' : Array.isArray(value) ? '[]' : String(value);
  const isPlain = /^[\w/<][ -~]*$/.test(value) && !/: | #|[: ]$|^(true|false|null|[\d.e+-]+)$/i.test(value);
  return isPlain ? value : JSON.stringify(value).replace(/\p{C}/gu, (char) => `\\U${char.codePointAt(0).toString(16).padStart(8, '0')}`);
}
