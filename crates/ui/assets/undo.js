// Takes changes back, and reports on that in a notice that outlives the view.
//
// A large undo needs several transactions, so it can stop half-way. The notice then stays, even after a reload,
// with the number of remaining keys and the command that finishes the undo.
// @ts-check

import * as api from './api.js';
import { equal, escape, fromBase64, keyAfter, prefixRange, shellWord, toBase64 } from './bytes.js';
import { button, count, h, lastingToast, pause, plural } from './dom.js';
import { mayRead, session } from './session.js';

const PAGE = 2_000;
/** Maximum number of keys that are compared. More would take the browser too long. */
const KEYS_MAX = 100_000;
/** Number of keys in a transaction, unless the member refuses that many. */
const WRITTEN_AT_ONCE = 100;
/** Size of a transaction with several keys, in Base64. Proxies often accept 1 MiB. */
const BYTES_AT_ONCE = 900_000;
/** Number of values in one read. Their sizes are not known before. */
const READ_AT_ONCE = 25;
/** Number of seconds for which an undo waits for a rate limit. */
const WAITS_MAX = 10;
const NAMED_MAX = 3;
/** Begins the names under which the tab stores its unfinished undos. */
const STORAGE_PREFIX = 'kvd.undo.';
/** Stands for the endpoints in a command if kvctl cannot use the page's address. */
const UNKNOWN_ENDPOINTS = 'CLIENT_URLS';
const HIDE_VALUES = '--show-values=false';

/**
 * A step gives `key`, which is in Base64, its value at the revision `from`, or deletes it if that is null. It
 * requires the key's last change to be `seen`, which is '0' for an absent key.
 * @typedef {{ key: string, seen: string, from: string | null, value?: string }} Step
 * @typedef {{ name: Uint8Array, isFolder: boolean }} Entry
 * @typedef {{ revision: string, entries: Entry[], keys: number }} Deletion
 * @typedef {{ command: string, note?: string }} Remedy
 */

/** Returns the range of an entry, as requests name it. */
export function rangeOf({ name, isFolder }) {
  return isFolder ? { key: toBase64(name), range_end: toBase64(prefixRange(name).end) } : { key: toBase64(name) };
}

/** Returns the keys in a range at a revision, with the revision of their last change and their lease. */
export async function keysAt(range, revision, signal) {
  const keys = new Map();
  let { key, end } = range;
  let at = revision;
  for (;;) {
    const request = { key: toBase64(key), range_end: toBase64(end), limit: String(PAGE), keys_only: true };
    if (at) request.revision = at;
    const answer = await api.call('kv/range', request, signal);
    at ??= answer.header.revision;
    for (const pair of answer.kvs ?? []) keys.set(pair.key, { revision: pair.mod_revision, isLeased: (pair.lease ?? '0') !== '0' });
    if (!answer.more) return { keys, revision: at };
    if (keys.size > KEYS_MAX) throw new Error(`There are more than ${count(KEYS_MAX)} keys to compare. Choose a longer prefix, or use kvctl.`);
    key = keyAfter(fromBase64(answer.kvs[answer.kvs.length - 1].key));
  }
}

/**
 * Shows `text` with a button that restores the keys of `deletions`, unless they had a lease or exist again.
 * @param {string} text
 * @param {Deletion[]} deletions
 */
export function offerUndo(text, deletions) {
  const notice = lastingToast();
  let leased = 0;
  const plan = async () => {
    const steps = new Map();
    // If a key was deleted twice, its last value counts.
    for (const { revision, entries } of deletions) {
      const from = String(BigInt(revision) - 1n);
      for (const { name, isFolder } of entries) {
        const { keys } = await keysAt(isFolder ? prefixRange(name) : { key: name, end: new Uint8Array(0) }, from);
        for (const [key, { isLeased }] of keys) steps.set(key, isLeased ? null : { key, seen: '0', from });
      }
    }
    const unleased = [...steps.values()].filter(Boolean);
    leased = steps.size - unleased.length;
    return unleased;
  };
  const undo = new Undo(notice, {
    plan,
    check: () => checkDeletions(deletions),
    total: deletions.reduce((sum, { keys }) => sum + keys, 0),
    command: deletions.toReversed().flatMap(deletionCommands).join('\n'),
    oldest: Number(deletions[0].revision) - 1,
    skipsExisting: true,
    summary: (keys) => `${keys} restored.${leased ? ` Skipped ${plural(leased, 'key')} with a lease.` : ''}`,
  });
  notice.show('good', text, [button('Undo', () => undo.run())]);
}

/**
 * Throws unless the cluster's history contains `deletions`. Their notice can outlive a restore, or the forwarding of
 * a port, and cluster IDs need not differ.
 * @param {Deletion[]} deletions
 */
async function checkDeletions(deletions) {
  for (const { revision, entries, keys } of deletions) {
    if ((await countAt(entries, BigInt(revision) - 1n)) < keys || (await countAt(entries, revision)) > 0) {
      throw new api.ApiError(409, null, `Revision ${revision} did not delete these keys here: check that this address still leads to the same cluster.`);
    }
  }
}

async function countAt(entries, revision) {
  const success = entries.map((entry) => ({ request_range: { ...rangeOf(entry), revision: String(revision), count_only: true } }));
  const { responses } = await api.call('kv/txn', { success });
  return responses.reduce((sum, { response_range: range }) => sum + Number(range.count ?? 0), 0);
}

/**
 * Runs `steps`, which take back the changes in `range` between two revisions. Stops if another client has
 * changed a key.
 * @param {Step[]} steps
 */
export function undoPeriod(steps, range, from, until) {
  return new Undo(lastingToast(), {
    plan: async () => steps,
    total: steps.length,
    command: rangeCommand(range, `--to=${from} --until=${until}`),
    oldest: Number(from),
    skipsExisting: false,
    summary: (keys) => `${keys} reverted to revision ${from}.`,
  }).run();
}

/** Shows the undos that were unfinished when the page was reloaded. */
export function showUnfinished() {
  withStorage((storage) => {
    for (const id of Object.keys(storage).filter((name) => name.startsWith(STORAGE_PREFIX))) {
      const { left, ...remedy } = JSON.parse(storage.getItem(id));
      showStopped(lastingToast(), id, `An undo stopped with up to ${left} left.`, remedy, []);
    }
  });
}

class Undo {
  constructor(notice, task) {
    this.notice = notice;
    this.task = task;
    this.id = STORAGE_PREFIX + task.command;
    /** @type {Step[] | null} The remaining steps. */
    this.steps = null;
    this.total = task.total;
    this.written = 0;
    this.existing = [];
    this.atOnce = WRITTEN_AT_ONCE;
    this.waits = 0;
    /** True if the last write may have been applied without an answer. */
    this.isUnsure = false;
  }

  left() {
    return `${count(this.steps?.length ?? this.total)} of ${plural(this.total, 'key')}`;
  }

  async run() {
    const askBeforeLeaving = (event) => event.preventDefault();
    addEventListener('beforeunload', askBeforeLeaving);
    try {
      this.showProgress();
      await this.task.check?.().catch((error) => {
        // After a compaction, the page may hold the last copy of the remaining values.
        if (!error.compacted) throw error;
      });
      if (!this.steps) {
        this.steps = await this.task.plan();
        this.total = this.steps.length;
      }
      while (this.steps.length) {
        await this.writePart().catch((error) => this.prepareRetry(error));
        this.showProgress();
      }
      this.showResult();
    } catch (error) {
      // A full quota has the same status as a rate limit.
      const reason = error.throttled ? error.message : api.explain(error);
      const remedy = error.compacted ? await remedyFromBackup(this.task) : { command: this.task.command };
      this.remember(remedy);
      const text = `The undo stopped with ${this.isUnsure ? 'up to ' : ''}${this.left()} left. ${reason}`;
      const mayPass = error instanceof api.ApiError && !error.compacted;
      showStopped(this.notice, this.id, text, remedy, mayPass ? [button('Continue', () => this.run())] : []);
    }
    removeEventListener('beforeunload', askBeforeLeaving);
    document.dispatchEvent(new Event('keys-restored'));
  }

  /** @param {Remedy} remedy */
  remember(remedy) {
    withStorage((storage) => storage.setItem(this.id, JSON.stringify({ left: this.left(), ...remedy })));
  }

  showProgress() {
    this.remember({ command: this.task.command });
    const value = this.total - (this.steps?.length ?? this.total);
    this.notice.show('info', [`Undoing: ${this.left()} left…`, h('progress', { max: this.total, value, 'aria-label': 'Undo' })]);
  }

  showResult() {
    withStorage((storage) => storage.removeItem(this.id));
    const { length } = this.existing;
    const names = this.existing.slice(0, NAMED_MAX).map(({ key }) => escape(fromBase64(key)));
    const kept = length ? ` Skipped ${plural(length, 'key')} that existed again: ${names.join(', ')}${length > NAMED_MAX ? ', …' : ''}` : '';
    this.notice.show('good done', this.task.summary(plural(this.written, 'key')) + kept, []);
  }

  /** Returns the steps for the next transaction, with their values. */
  async nextPart() {
    const part = this.steps.slice(0, this.atOnce);
    const lacksValue = (step) => step.from !== null && step.value === undefined;
    let bytes = 0;
    for (const [index, step] of part.entries()) {
      if (lacksValue(step)) {
        const unread = part.filter(lacksValue).slice(0, READ_AT_ONCE);
        const success = unread.map(({ key, from }) => ({ request_range: { key, revision: from } }));
        const { responses } = await api.call('kv/txn', { success });
        unread.forEach((one, i) => (one.value = responses[i].response_range.kvs[0].value ?? ''));
      }
      bytes += 3 * step.key.length + (step.value?.length ?? 0);
      if (index > 0 && bytes > BYTES_AT_ONCE) return part.slice(0, index);
    }
    return part;
  }

  async writePart() {
    const part = await this.nextPart();
    const answer = await api.call('kv/txn', {
      compare: part.map(({ key, seen }) => ({ target: 'MOD', result: 'EQUAL', key, mod_revision: seen })),
      success: part.map(({ key, from, value }) => (from === null ? { request_delete_range: { key } } : { request_put: { key, value } })),
      failure: part.map(({ key }) => ({ request_range: { key, keys_only: !this.isUnsure } })),
    }).catch((error) => {
      this.isUnsure ||= !(error.status >= 400 && error.status < 500);
      throw error;
    });
    this.waits = 0;
    if (answer.succeeded) {
      this.written += this.steps.splice(0, part.length).length;
    } else {
      const current = new Map(part.map((step, i) => [step, answer.responses[i].response_range.kvs?.[0]]));
      const changed = part.filter((step) => (current.get(step)?.mod_revision ?? '0') !== step.seen);
      // The write whose answer was lost may have made these changes.
      const foreign = changed.filter((step) => !(this.isUnsure && isResultOf(step, current.get(step))));
      if (foreign.length && !this.task.skipsExisting) throw new Error(`${escape(fromBase64(foreign[0].key))} was changed in the meantime, and will keep that change.`);
      this.existing.push(...foreign);
      this.written += changed.length - foreign.length;
      this.steps.splice(0, part.length, ...part.filter((step) => !changed.includes(step)));
    }
    this.isUnsure = false;
  }

  /** Throws `error` unless a smaller or later request may succeed. */
  async prepareRetry(error) {
    if (error.tooLarge && this.atOnce > 1) this.atOnce = Math.floor(this.atOnce / 2);
    else if (error.throttled && /too many requests/.test(error.message) && this.waits++ < WAITS_MAX) await pause(1_000);
    else throw error;
  }
}

/** Returns true if `pair`, which is undefined for an absent key, is what `step` writes. */
function isResultOf(step, pair) {
  return pair ? (pair.value ?? '') === step.value && (pair.lease ?? '0') === '0' : step.from === null;
}

/**
 * Returns the way to finish an undo whose history is compacted. `oldest` is the first revision that it reads.
 * @returns {Promise<Remedy>}
 */
async function remedyFromBackup({ command, oldest }) {
  const backup = await api.getJson('v1/backup').catch(() => null);
  const impossible = (reason) => ({ command: '', note: `No command can finish it, because ${reason}. An earlier snapshot may contain the values.` });
  if (backup && !backup.enabled) return impossible('this member has no continuous backup');
  const isInGap = backup?.gaps?.some((gap) => gap.first_revision <= oldest && oldest <= gap.last_revision);
  if (isInGap || backup?.ranges?.[0]?.first_revision > oldest) return impossible(`the continuous backup lacks revision ${oldest}`);
  if (!command) return impossible('the range contains a zero byte');
  const source = backup?.to ? shellWord(backup.to) : 'BACKUP_URL';
  const flags = ` --from-backup=${source}${backup?.key ? ' --backup-key-file=KEY_FILE' : ''}`;
  const needs = backup?.to ? 'The command needs access to the backup.' : "Replace BACKUP_URL with the URL from kvd's --backup-to.";
  return {
    command: command.replaceAll(` ${HIDE_VALUES}`, (flag) => flags + flag),
    note: `Only a continuous backup still has the values. ${needs}${backup?.key ? " Replace KEY_FILE with the backup's key file." : ''}`,
  };
}

function showStopped(notice, id, text, remedy, actions) {
  const { command, note } = remedy;
  const certificates = location.protocol === 'https:' ? ' with your TLS flags' : '';
  const replacing = command.includes(`=${UNKNOWN_ENDPOINTS}`) ? `replace ${UNKNOWN_ENDPOINTS} with this cluster's endpoints, and ` : '';
  const advice = command
    ? [h('p', {}, `To finish it, ${replacing}run this${certificates}:`), h('pre', { class: 'mono block' }, `${command}\n`)]
    : !note && h('p', {}, 'To finish it, compare the keys again.');
  notice.show('error', [text, note && ` ${note}`, advice], actions, () => withStorage((storage) => storage.removeItem(id)));
}

/** @param {(storage: Storage) => void} work */
function withStorage(work) {
  try {
    work(sessionStorage);
  } catch {
    // Storage may be forbidden. A notice then lasts until the page is reloaded.
  }
}

/**
 * Returns the commands that undo a deletion. Their prefixes may contain other keys, because `--undo` takes back only
 * one revision.
 * @param {Deletion} deletion
 */
function deletionCommands({ revision, entries }) {
  const names = entries.map(({ name }) => name);
  // An argument cannot contain a zero byte.
  const end = names[0].findIndex((byte, i) => byte === 0 || names.some((name) => name[i] !== byte));
  const common = end < 0 ? names[0] : names[0].subarray(0, names[0].subarray(0, end).lastIndexOf('/'.charCodeAt(0)) + 1);
  const target = `--undo=${revision}`;
  if (mayRead(prefixRange(common))) return [revertCommand([common], target)];
  const prefixes = names.filter((name) => mayRead(prefixRange(name)));
  const keys = names.filter((name) => !prefixes.includes(name));
  const commands = prefixes.length ? [revertCommand(prefixes, target)] : [];
  if (keys.length) commands.push(revertCommand(keys, `--exact ${target}`));
  return commands;
}

/** Returns the command for exactly this range, or '' if a bound contains a zero byte, which no argument can. */
function rangeCommand({ key, end }, target) {
  // A single zero byte stands for no bound.
  const [first, limit] = [key, end].map((bound) => (bound.length === 1 && bound[0] === 0 ? new Uint8Array(0) : bound));
  if (first.includes(0)) return '';
  if (equal(end, prefixRange(first).end)) return revertCommand([first], target);
  if (equal(end, keyAfter(first))) return revertCommand([first], `--exact ${target}`);
  return limit.includes(0) ? '' : revertCommand([first], `--range-end=${shellWord(limit)} ${target}`);
}

/** Returns a `kvctl revert` command for this cluster and user. */
function revertCommand(prefixes, target) {
  const words = prefixes.filter((prefix) => prefix.length).map(shellWord);
  // An endpoint cannot have a path, and a proxy's root may lead to another cluster.
  const endpoint = new URL('../', location.href).pathname === '/' ? location.origin : UNKNOWN_ENDPOINTS;
  const flags = [target, HIDE_VALUES, `--endpoints=${shellWord(endpoint)}`];
  if (session.user) flags.push(`--user=${shellWord(session.user)}`);
  const looksLikeFlag = prefixes.some((prefix) => escape(prefix).startsWith('-'));
  return ['kvctl revert', ...(looksLikeFlag ? [...flags, '--', ...words] : [...words, ...flags])].join(' ');
}
