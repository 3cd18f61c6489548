// Calls to the member that serves this page.

import { toBase64 } from './bytes.js';
import { askBeforeLeaving } from './dom.js';

/** The URL above /ui/. Behind a proxy it may have a path. */
const BASE = new URL('../', document.baseURI);
const TIMEOUT_MS = 20_000;
/** The paths that refuse a client without a user while authentication is on. */
const NEEDS_USER = /^v[13]\/(?!auth\/(authenticate|status)|history|autopilot)/;
/** The paths that views poll. After a 429 from one of them, all of them pause for `BACK_OFF_MS`. */
const POLLED = /^v1\/(members|quotas|backup|busiest)|^v3\/(auth\/status|lease\/(leases|timetolive))/;
const BACK_OFF_MS = 15_000;
/** The paths at which the member itself answers with 503 and a plain text. */
const PROBES = /^(health|readyz)/;

/** The endpoints of this port: { gateway, autopilot, version }. */
export const port = { gateway: false, autopilot: false, version: '' };

/** The gRPC codes that the page handles. */
const UNAUTHENTICATED = 16;
const PERMISSION_DENIED = 7;
const UNAVAILABLE = 14;

export class ApiError extends Error {
  /** `status` is 0 if there was no answer. */
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
    /** True if a write has failed in a way that leaves open whether it was applied. */
    this.isUnsure = false;
  }

  /** True if signing in (again) may help. */
  get needsUser() {
    return (
      this.code === UNAUTHENTICATED ||
      /user name is empty|invalid auth token|revision of auth store is old|CommonName of client/.test(this.message)
    );
  }

  get denied() {
    return this.code === PERMISSION_DENIED || /permission denied/.test(this.message);
  }

  get throttled() {
    // A full store and a full quota have the same status.
    return this.status === 429 && (this.code === null || /too many requests/.test(this.message));
  }

  /** True if the connection, the member or the cluster has failed, rather than refused the request. */
  get interrupted() {
    return this.unreachable || this.status >= 499 || this.code === UNAVAILABLE;
  }

  get tooLarge() {
    return this.status === 413 || /too many operations|too large|larger than/.test(this.message);
  }

  get compacted() {
    return /revision has been compacted/.test(this.message);
  }

  get unreachable() {
    return this.status === 0;
  }
}

/** Creates the error for a call that the page does not make, because the user lacks the permission. */
export function denial(hint) {
  return Object.assign(new ApiError(403, PERMISSION_DENIED, 'permission denied'), { hint });
}

/** Returns true if the request was cancelled because its answer is not needed any more. */
export function isAborted(error) {
  return error?.name === 'AbortError';
}

/** Returns an error's text for the user. */
export function explain(error) {
  return error?.isUnsure ? `The outcome is unknown. ${describe(error)}` : describe(error);
}

function describe(error) {
  if (!(error instanceof ApiError)) return error?.message || String(error);
  if (error.needsUser) return 'Sign in to see this.';
  if (error.denied) return `Permission denied: none of your roles allows this. ${error.hint ?? ''}`.trim();
  if (error.throttled) return 'Too many requests: your user or address is at its rate limit, or the member is overloaded.';
  if (error.compacted) return 'That revision was compacted, so it cannot be read any more.';
  if (/database space exceeded$/.test(error.message)) return 'The store is full. The view Cluster shows how to free space.';
  if (/invalid auth management/.test(error.message)) {
    return 'While authentication is on, the user root must exist and keep the role root. Turn authentication off first.';
  }
  if (/no leader|request timed out|deadline exceeded/.test(error.message)) {
    return 'The cluster did not respond in time. Check that a majority of its members is reachable.';
  }
  return error.message.replace(/^etcdserver: (mvcc: )?/, (_, mvcc) => mvcc ?? '');
}

let token = null;
/** The member's last demand for a user. Calls that need one fail with it, instead of being refused at every refresh. */
let demand = null;
let pausedUntil = 0;
const listeners = { signIn: () => {}, denied: () => {}, answered: () => {} };

export function setToken(value) {
  token = value;
  pausedUntil = 0;
  if (value !== null) demand = null;
}

/** Makes calls that need a user ask for a login, without reaching the member. They accept no client certificate. */
export function demandUser() {
  demand = new ApiError(401, UNAUTHENTICATED, 'user name is empty');
}

/** Lets calls without a user reach the member again, which may have turned authentication off. */
export function forgetDemand() {
  demand = null;
}

export function hasToken() {
  return token !== null;
}

/** Registers `signIn` and `denied`, called if a call needs a user or a permission, and `answered(ok)`, called after each call. */
export function listen(on) {
  Object.assign(listeners, on);
}

async function send(path, init, signal, timeout = TIMEOUT_MS) {
  if (demand && token === null && NEEDS_USER.test(path)) {
    listeners.signIn(demand);
    throw demand;
  }
  if (POLLED.test(path) && performance.now() < pausedUntil) throw new ApiError(429, null, 'too many requests');
  // The mark keeps the page's own calls out of its charts.
  const headers = { ...init.headers, 'Grpc-Metadata-Kvd-Web-Ui': '1' };
  if (token !== null) headers.Authorization = token;
  const limits = timeout ? [AbortSignal.timeout(timeout)] : [];
  if (signal) limits.push(signal);
  try {
    const response = await fetch(new URL(path, BASE), {
      ...init,
      headers,
      signal: limits.length ? AbortSignal.any(limits) : undefined,
      cache: 'no-store',
      credentials: 'same-origin',
      redirect: 'error',
    });
    if (isProxyError(response, path)) throw new Error(`HTTP status ${response.status}`);
    listeners.answered(true);
    if (response.status === 429 && POLLED.test(path)) pausedUntil = performance.now() + BACK_OFF_MS;
    return response;
  } catch {
    if (signal?.aborted) throw new DOMException('left', 'AbortError');
    listeners.answered(false);
    throw new ApiError(0, UNAVAILABLE, 'This member is not responding.');
  }
}

/** Returns true if a proxy has answered because it cannot reach the member. */
function isProxyError({ status, headers }, path) {
  const type = headers.get('Content-Type') ?? '';
  const isFailedProbe = status === 503 && PROBES.test(path) && !type.includes('html');
  return status >= 502 && !type.includes('json') && !isFailedProbe;
}

/** Returns the error for a response whose body has broken off. */
function brokenOff(signal) {
  return signal?.aborted ? new DOMException('left', 'AbortError') : new ApiError(0, UNAVAILABLE, 'The connection was lost.');
}

function failure(status, text) {
  let body = null;
  try {
    body = JSON.parse(text);
  } catch {
    // Not an error of the gateway, but a line of text.
  }
  body = body?.error ?? body;
  const message = body?.message || (/^\s*(<|$)/.test(text) ? `The request failed with HTTP status ${status}.` : text.trim());
  const error = new ApiError(status, body?.code ?? null, message);
  if (error.needsUser) {
    demand = error;
    listeners.signIn(error);
  } else if (error.denied) listeners.denied();
  return error;
}

async function read(response, signal) {
  const text = await response.text().catch(() => Promise.reject(brokenOff(signal)));
  if (!response.ok) throw failure(response.status, text);
  return text;
}

/** POSTs to the gateway, at /v3/`path`. */
export function call(path, body = {}, signal) {
  return post(`v3/${path}`, body, signal);
}

/** As `post`, for a request that changes something. Its error says whether the outcome is unknown. A `timeout` of 0 is none. */
export function write(path, body, timeout) {
  // A reload would lose the answer, and with it the undo of a deletion.
  const stopAsking = askBeforeLeaving();
  return post(path, body, undefined, timeout).finally(stopAsking).catch((error) => {
    error.isUnsure = !(error instanceof ApiError) || error.interrupted;
    throw error;
  });
}

export async function post(path, body, signal, timeout) {
  return JSON.parse(await read(await send(path, postOf(body), signal, timeout), signal));
}

function postOf(body) {
  const isRaw = body instanceof Uint8Array;
  const headers = { 'Content-Type': isRaw ? 'application/octet-stream' : 'application/json' };
  return { method: 'POST', body: isRaw ? body : JSON.stringify(body), headers };
}

export async function getJson(path, signal) {
  return JSON.parse(await getText(path, signal));
}

export async function getText(path, signal) {
  return read(await send(path, { method: 'GET' }, signal), signal);
}

/** Returns a file. It may take as long as it takes. */
export async function getFile(path) {
  const response = await send(path, { method: 'GET' }, undefined, 0);
  if (!response.ok) throw failure(response.status, await response.text());
  return response.blob();
}

/** Returns { status, text } for any status. For probes, where an error status is a valid answer. */
export async function probe(path, signal) {
  const response = await send(path, { method: 'GET' }, signal);
  return { status: response.status, text: await response.text() };
}

/** Yields the `result` of each line of a stream. Ends when the member ends the stream. */
export async function* stream(path, body, signal) {
  const response = await send(`v3/${path}`, postOf(body), signal, 0);
  if (!response.ok) throw failure(response.status, await response.text());
  const reader = response.body.getReader();
  const decoder = new TextDecoder();
  // The pieces of the incomplete line. They are joined when it is complete.
  let pieces = [];
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const lines = decoder.decode(value, { stream: true }).split('\n');
      pieces.push(lines.shift());
      for (const rest of lines) {
        const line = pieces.join('');
        pieces = [rest];
        if (!line.trim()) continue;
        const message = JSON.parse(line);
        if (message.error) throw failure(response.status, line);
        yield message.result;
      }
    }
  } catch (error) {
    throw error instanceof ApiError && !signal?.aborted ? error : brokenOff(signal);
  } finally {
    reader.cancel().catch(() => {});
  }
}

export async function loadPort() {
  return Object.assign(port, await getJson('ui/port.json'));
}

/** Returns a pair in the gateway's format, or null, and the revision. */
export async function getPair(key, { revision, signal } = {}) {
  const request = { key: toBase64(key) };
  if (revision) request.revision = String(revision);
  const answer = await call('kv/range', request, signal);
  return { pair: answer.kvs?.[0] ?? null, revision: answer.header.revision };
}

/**
 * Writes `value`, or deletes the key if it is null. Changes nothing if the key has changed.
 *
 * `seen` is the pair that was read before, or null if there was none. Returns { done: true, revision },
 * or { done: false, pair } with the current pair.
 */
export async function compareAndSet(key, seen, value, options = {}) {
  const name = toBase64(key);
  const compare = seen
    ? { target: 'MOD', result: 'EQUAL', key: name, mod_revision: seen.mod_revision }
    : { target: 'CREATE', result: 'EQUAL', key: name, create_revision: '0' };
  const change =
    value === null
      ? { request_delete_range: { key: name } }
      : { request_put: { key: name, value: toBase64(value), ...options } };
  const answer = await write('v3/kv/txn', {
    compare: [compare],
    success: [change],
    failure: [{ request_range: { key: name } }],
  });
  if (answer.succeeded) return { done: true, revision: answer.header.revision };
  return { done: false, pair: answer.responses?.[0]?.response_range?.kvs?.[0] ?? null };
}
