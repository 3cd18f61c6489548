// The times of revisions.

import * as api from './api.js';
import { toBase64 } from './bytes.js';

/** Returns [revision, seconds since 1970] of the revisions whose time is known, in order. */
export async function knownTimes(signal) {
  try {
    const lines = (await api.getText('v1/times', signal)).trim().split('\n');
    return lines.map((line) => line.split(' ').map(Number)).filter(([revision]) => revision > 0);
  } catch {
    return []; // what is shown is worth showing without them
  }
}

/** Returns when a revision was written, in the reader's time zone. Empty if that is not known. */
export function timeOf(times, revision) {
  const known = times.findLast(([noted]) => noted <= Number(revision));
  return known ? new Date(known[1] * 1_000).toLocaleString() : '';
}

const CLOCK_SKEW_SECONDS_MAX = 10;
const UNITS = { s: 1, m: 60, h: 3_600, d: 86_400, w: 604_800 };
const AGE = /(\d+(?:\.\d+)?) ?([smhdw]) ?/g;

/** Returns the seconds since 1970 of an age, a time of day or a date, as kvctl reads them. */
function secondsAt(text, now) {
  const age = text.replace(/ ?ago$/, '');
  if (age && age.replace(AGE, '') === '') {
    return [...age.matchAll(AGE)].reduce((time, [, number, unit]) => time - number * UNITS[unit], now / 1_000);
  }
  const [, day, clock = '00:00', zone = 'Z'] = /^(\d{4}-\d\d-\d\d)(?:[T ]([\d:.]+))? ?(Z|[+-]\d\d:\d\d)?$/.exec(text) ?? [];
  const date = day ? Date.parse(`${day}T${clock}${zone}`) : NaN;
  if (!Number.isNaN(date)) return date / 1_000;
  const [, hours, minutes, seconds = 0] = /^([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d))?$/.exec(text) ?? [];
  if (!hours) throw new Error('Enter a revision, an age (10m, 3d), a local time (07:00), or a UTC date and time (2026-12-24 11:59).');
  const time = new Date(now);
  time.setHours(Number(hours), Number(minutes), Number(seconds), 0);
  if (time > now) time.setDate(time.getDate() - 1);
  return time / 1_000;
}

/**
 * Converts a revision or a time to a revision. Returns null if the history that is known begins later. Throws
 * an Error with the reason if the text is invalid, or if the result depends on a time in the future.
 */
export function revisionAt(text, times, now = Date.now()) {
  if (/^[1-9]\d{0,18}$/.test(text)) return text;
  const wanted = secondsAt(text, now);
  const next = times.findIndex(([, seconds]) => seconds > wanted);
  if (next < 0) throw new Error('Nothing has been written since then.');
  const before = times[next][0] - 1;
  // After a write with a clock that was ahead, all later revisions have that write's time until it has passed.
  if (times[next][1] > now / 1_000 + CLOCK_SKEW_SECONDS_MAX) {
    throw new Error(
      `Revision ${before + 1} is dated ${timeOf(times, before + 1)}, which is in the future. Either a member's clock ` +
        `was ahead, or this computer's clock is behind. Enter a revision instead: ${before} is the last one with a trustworthy time.`,
    );
  }
  // Revision 1 is the store without keys, so nothing is missing before revision 2.
  return next === 0 && before > 1 ? null : String(before);
}

/** Returns the revision of the last compaction, the oldest that can be read, or null if there was none. */
export async function oldestRevision({ key, end }, signal) {
  const range = { key: toBase64(key), range_end: toBase64(end) };
  try {
    await api.call('kv/range', { ...range, revision: '1', count_only: true }, signal);
    return null;
  } catch (error) {
    if (!error.compacted) throw error;
  }
  // The member ends a watch from a compacted revision, and names the first one that is left.
  for await (const answer of api.stream('watch', { create_request: { ...range, start_revision: '1' } }, signal)) {
    if (answer.canceled) return answer.compact_revision ?? null;
  }
  return null;
}
