// Restores deleted keys, and reports on that in a notice that outlives the view and a reload. It never deletes or
// overwrites a key: `kvctl revert` has the rules for that.
//
// A large undo needs several transactions, so it can stop half-way. The notice then has the number of remaining keys and
// the command that finishes the undo.
// @ts-check

import * as api from './api.js';
import { equal, escape, fromBase64, keyAfter, prefixRange, shellWord, toBase64 } from './bytes.js';
import { askBeforeLeaving, button, count, h, lastingToast, pause, plural, withStorage } from './dom.js';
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
const RETRY_MS = 2_000;
/** Begins the names under which the tab stores its offered and unfinished undos. */
const STORAGE_PREFIX = 'kvd.undo.';
/** Stands for the endpoints in a command if kvctl cannot use the page's address. */
const UNKNOWN_ENDPOINTS = 'CLIENT_URLS';
const HIDE_VALUES = '--show-values=false';

/**
 * A step gives `key`, which is in Base64, its value at the revision `from`, unless the key exists.
 * @typedef {{ key: string, from: string, value?: string }} Step
 * @typedef {{ name: Uint8Array, isFolder: boolean }} Entry
 * @typedef {{ revision: string, entries: Entry[], keys: number }} Deletion
 * @typedef {{ revision: string, ranges: { key: string, range_end?: string }[], keys: number, link: string }} StoredDeletion
 * @typedef {{ text: string, command: string, deletions: StoredDeletion[] }} Offer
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
  showOffer({
    text,
    command: deletions.toReversed().flatMap(deletionCommands).join('\n'),
    deletions: deletions.map(({ revision, entries, keys }) => {
      const link = changesLink(entries, { since: BigInt(revision) - 1n, until: revision });
      return { revision, ranges: entries.map(rangeOf), keys, link };
    }),
  });
}

/** @param {Offer} offer */
function showOffer(offer, notice = lastingToast()) {
  const { text, command, deletions } = offer;
  const plan = async () => {
    const steps = new Map();
    // If a key was deleted twice, its last value counts.
    for (const { revision, ranges } of deletions) {
      const from = String(BigInt(revision) - 1n);
      for (const range of ranges) {
        const { keys } = await keysAt({ key: fromBase64(range.key), end: fromBase64(range.range_end) }, from);
        for (const [key, { isLeased }] of keys) steps.set(key, isLeased ? null : { key, from });
      }
    }
    const unleased = [...steps.values()].filter(Boolean);
    return { steps: unleased, leased: steps.size - unleased.length };
  };
  const undo = new Undo(notice, {
    offer,
    plan,
    check: () => checkDeletions(deletions),
    total: deletions.reduce((sum, { keys }) => sum + keys, 0),
    command,
    oldest: Number(deletions[0].revision) - 1,
  });
  withStorage(() => sessionStorage.setItem(undo.id, JSON.stringify(offer)));
  const links = deletions.map(({ revision, link }) => link && [' ', h('a', { href: link }, `Show revision ${revision}`)]);
  notice.show('good', [text, links], [button('Undo', () => undo.run())], () => withStorage(() => sessionStorage.removeItem(undo.id)));
  return undo;
}

/** Returns the URL of the changes to `entries` in a period, or '' if the user may not read the folder that contains them. */
function changesLink(entries, period) {
  const folder = commonFolder(entries);
  return mayRead(prefixRange(folder)) ? `#/changes?${new URLSearchParams({ p: escape(folder), ...period })}` : '';
}

/**
 * Shows `text` about a deletion whose revision is not known, and reads `entries` again until the member answers. Offers
 * an undo if their keys, which existed at the revision `since`, are gone.
 */
export async function offerUndoIfDeleted(text, entries, since) {
  const notice = lastingToast();
  const link = changesLink(entries, { since });
  const show = (result) => notice.show('error', [`${text} ${result} `, link && h('a', { href: link }, 'Show what has changed')], []);
  show('Reading the keys again…');
  while (notice.element.isConnected) {
    try {
      const deletion = await findDeletion(entries, since);
      if (deletion) {
        notice.element.remove();
        offerUndo(`${text} A new read shows that revision ${deletion.revision} deleted ${plural(deletion.keys, 'key')}.`, [deletion]);
      } else show('A new read shows that nothing has been deleted so far.');
      document.dispatchEvent(new Event('keys-changed'));
      return;
    } catch (error) {
      if (!error.interrupted && !error.throttled) return show(`The keys could not be read again. ${api.explain(error)}`);
      await pause(RETRY_MS);
    }
  }
}

/**
 * Finds the revision that deleted the last of the keys that `entries` had at the revision `since`, by bisection. Returns
 * null if such a key still exists.
 * @returns {Promise<Deletion | null>}
 */
async function findDeletion(entries, since) {
  const ranges = entries.map(rangeOf);
  const look = async (revision) => {
    const { header, responses } = await readAt(ranges, revision, { max_create_revision: since, limit: '1', keys_only: true });
    return { latest: BigInt(header.revision), isGone: responses.every(({ response_range: range }) => !range.kvs?.length) };
  };
  const now = await look(0);
  if (!now.isGone) return null;
  let before = BigInt(since);
  let after = now.latest;
  while (after - before > 1n) {
    const middle = (before + after) / 2n;
    const { isGone } = await look(middle).catch((error) => (error.compacted ? { isGone: false } : Promise.reject(error)));
    if (isGone) after = middle;
    else before = middle;
  }
  return { revision: String(after), entries, keys: await countAt(ranges, before) };
}

/**
 * Throws unless the cluster's history contains `deletions`. Their notice can outlive a restore, or the forwarding of
 * a port, and cluster IDs need not differ.
 * @param {StoredDeletion[]} deletions
 */
async function checkDeletions(deletions) {
  for (const { revision, ranges, keys } of deletions) {
    if ((await countAt(ranges, BigInt(revision) - 1n)) < keys || (await countAt(ranges, revision)) > 0) {
      throw new api.ApiError(409, null, `Revision ${revision} did not delete these keys here: check that this address still leads to the same cluster.`);
    }
  }
}

function readAt(ranges, revision, options) {
  return api.call('kv/txn', { success: ranges.map((range) => ({ request_range: { ...range, ...options, revision: String(revision) } })) });
}

async function countAt(ranges, revision) {
  const { responses } = await readAt(ranges, revision, { count_only: true });
  return responses.reduce((sum, { response_range: range }) => sum + Number(range.count ?? 0), 0);
}

/**
 * Gives `keys`, which were deleted from `range`, their values at the revision `from`. `leased` is the number of deleted
 * keys that are left out because they had a lease.
 * @param {Uint8Array[]} keys
 */
export function restore(keys, leased, range, from, until) {
  // `--only-deleted` requires a prefix.
  const isPrefix = equal(range.end, prefixRange(range.key).end) || equal(range.key, range.end);
  return new Undo(lastingToast(), {
    plan: async () => ({ steps: keys.map((key) => ({ key: toBase64(key), from })), leased }),
    total: keys.length,
    command: isPrefix ? rangeCommand(range, `--to=${from} --until=${until} --only-deleted`) : '',
    oldest: Number(from),
  }).run();
}

/** Shows the undos that were offered or unfinished when the page was reloaded. */
export function showStoredUndos() {
  withStorage(() => {
    const undos = Object.keys(sessionStorage).filter((id) => id.startsWith(STORAGE_PREFIX)).map((id) => ({ id, ...JSON.parse(sessionStorage.getItem(id)) }));
    const age = (undo) => Number(undo.deletions?.[0].revision ?? Number.MAX_SAFE_INTEGER);
    for (const undo of undos.toSorted((a, b) => age(a) - age(b))) {
      const notice = lastingToast();
      // Only a compaction leaves a note, and the page cannot continue after one.
      const actions = undo.offer && !undo.note ? [button('Continue', () => showOffer(undo.offer, notice).run())] : [];
      if (undo.deletions) showOffer(undo, notice);
      else showStopped(notice, undo.id, `An undo stopped with up to ${undo.left} left.`, undo, actions);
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
    this.leased = 0;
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
    const stopAsking = askBeforeLeaving();
    try {
      this.showProgress();
      await this.task.check?.().catch((error) => {
        // After a compaction, the page may hold the last copy of the remaining values.
        if (!error.compacted) throw error;
      });
      if (!this.steps) {
        ({ steps: this.steps, leased: this.leased } = await this.task.plan());
        this.total = this.steps.length;
      }
      while (this.steps.length) {
        await this.writePart().catch((error) => this.prepareRetry(error));
        this.showProgress();
      }
      this.showResult();
    } catch (error) {
      const remedy = error.compacted ? await remedyFromBackup(this.task) : { command: this.task.command };
      this.remember(remedy);
      const text = `The undo stopped with ${this.isUnsure ? 'up to ' : ''}${this.left()} left. ${api.explain(error)}`;
      const mayPass = error instanceof api.ApiError && !error.compacted;
      showStopped(this.notice, this.id, text, remedy, mayPass ? [button('Continue', () => this.run())] : []);
    }
    stopAsking();
    document.dispatchEvent(new Event('keys-changed'));
  }

  /** @param {Remedy} remedy */
  remember(remedy) {
    withStorage(() => sessionStorage.setItem(this.id, JSON.stringify({ left: this.left(), offer: this.task.offer, ...remedy })));
  }

  showProgress() {
    this.remember({ command: this.task.command });
    const value = this.total - (this.steps?.length ?? this.total);
    this.notice.show('info', [`Undoing: ${this.left()} left…`, h('progress', { max: this.total, value, 'aria-label': 'Undo' })]);
  }

  showResult() {
    withStorage(() => sessionStorage.removeItem(this.id));
    const { length } = this.existing;
    const names = this.existing.slice(0, NAMED_MAX).map(({ key }) => escape(fromBase64(key)));
    const kept = length ? ` Skipped ${plural(length, 'key')} that existed again: ${names.join(', ')}${length > NAMED_MAX ? ', …' : ''}` : '';
    const leased = this.leased ? ` Skipped ${plural(this.leased, 'key')} with a lease.` : '';
    this.notice.show('good done', `${plural(this.written, 'key')} restored.${leased}${kept}`, []);
  }

  /** Returns the steps for the next transaction, with their values. */
  async nextPart() {
    const part = this.steps.slice(0, this.atOnce);
    const lacksValue = (step) => step.value === undefined;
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
    const answer = await api.write('v3/kv/txn', {
      compare: part.map(({ key }) => ({ target: 'CREATE', result: 'EQUAL', key, create_revision: '0' })),
      success: part.map(({ key, value }) => ({ request_put: { key, value } })),
      failure: part.map(({ key }) => ({ request_range: { key, keys_only: !this.isUnsure } })),
    }).catch((error) => {
      this.isUnsure ||= error.isUnsure;
      throw error;
    });
    this.waits = 0;
    if (answer.succeeded) {
      this.written += this.steps.splice(0, part.length).length;
    } else {
      const current = new Map(part.map((step, i) => [step, answer.responses[i].response_range.kvs?.[0]]));
      const changed = part.filter((step) => current.get(step));
      // The write whose answer was lost may have created these keys.
      const isOwn = (step, { value = '', lease = '0' }) => this.isUnsure && value === step.value && lease === '0';
      const foreign = changed.filter((step) => !isOwn(step, current.get(step)));
      this.existing.push(...foreign);
      this.written += changed.length - foreign.length;
      this.steps.splice(0, part.length, ...part.filter((step) => !changed.includes(step)));
    }
    this.isUnsure = false;
  }

  /** Throws `error` unless a smaller or later request may succeed. */
  async prepareRetry(error) {
    if (error.tooLarge && this.atOnce > 1) this.atOnce = Math.floor(this.atOnce / 2);
    else if (error.throttled && this.waits++ < WAITS_MAX) await pause(1_000);
    else throw error;
  }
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
  if (!command) return impossible('kvctl cannot name just these keys');
  const source = backup?.to ? shellWord(backup.to) : 'BACKUP_URL';
  const flags = ` --from-backup=${source}${backup?.key ? ' --backup-key-file=KEY_FILE' : ''}`;
  const needs = backup?.to ? 'The command needs access to the backup.' : "Replace BACKUP_URL with the URL from kvd's --backup-to.";
  return {
    command: command.replaceAll(` ${HIDE_VALUES}`, (flag) => flags + flag),
    note: `Only a continuous backup still has the values. ${needs}${backup?.key ? " Replace KEY_FILE with the backup's key file." : ''}`,
  };
}

/** Shows a command, and what to do with it. `purpose` begins the sentence. */
export function commandView(purpose, command) {
  const certificates = location.protocol === 'https:' ? ' with your TLS flags' : '';
  const replacing = command.includes(`=${UNKNOWN_ENDPOINTS}`) ? `replace ${UNKNOWN_ENDPOINTS} with this cluster's endpoints, and ` : '';
  return [h('p', {}, `${purpose}, ${replacing}run this${certificates}:`), h('pre', { class: 'mono block' }, `${command}\n`)];
}

function showStopped(notice, id, text, remedy, actions) {
  const { command, note } = remedy;
  const advice = command ? commandView('To finish it', command) : !note && h('p', {}, 'To finish it, compare the keys again.');
  notice.show('error', [text, note && ` ${note}`, advice], actions, () => withStorage(() => sessionStorage.removeItem(id)));
}

/** Returns the folder that contains all entries, or the name of the only one. */
function commonFolder(entries) {
  const [{ name: first }] = entries;
  // An argument cannot contain a zero byte.
  const end = first.findIndex((byte, i) => byte === 0 || entries.some(({ name }) => name[i] !== byte));
  return end < 0 ? first : first.subarray(0, first.subarray(0, end).lastIndexOf('/'.charCodeAt(0)) + 1);
}

/**
 * Returns the commands that undo a deletion. Their prefixes may contain other keys, because `--undo` takes back only
 * one revision.
 * @param {Deletion} deletion
 */
function deletionCommands({ revision, entries }) {
  const names = entries.map(({ name }) => name);
  const common = commonFolder(entries);
  const target = `--undo=${revision}`;
  if (mayRead(prefixRange(common))) return [revertCommand([common], target)];
  const prefixes = names.filter((name) => mayRead(prefixRange(name)));
  const keys = names.filter((name) => !prefixes.includes(name));
  const commands = prefixes.length ? [revertCommand(prefixes, target)] : [];
  if (keys.length) commands.push(revertCommand(keys, `--exact ${target}`));
  return commands;
}

/** Returns the command for exactly this range, or '' if a bound contains a zero byte, which no argument can. */
export function rangeCommand({ key, end }, target) {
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
