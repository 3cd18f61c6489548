// The user of the page. The token is in memory, and in sessionStorage so that a reload keeps it.
// Closing the tab deletes it.

import * as api from './api.js';
import { keyAfter, prefixRange } from './bytes.js';
import { button, field, h, openDialog, poll, problemBox, withStorage } from './dom.js';
import { allowsRange, describe, toPermission } from './permissions.js';

const STORED = 'kvd.session';

/** `user` is null without a signed-in user. `permissions` is null if they are unknown. */
export const session = { auth: false, user: null, roles: [], root: false, permissions: null };

let changed = () => {};
let isViewPublic = () => false;
let asking = null;
let refreshing = null;
let isLoadingRoles = false;
/** The revision of the users and roles at which `syncAccess` last loaded the permissions. */
let authRevision = null;
/** True after the user has cancelled the form. Calls in the background then do not open it again. */
let declined = false;

function store(value) {
  withStorage(() => (value ? sessionStorage.setItem(STORED, JSON.stringify(value)) : sessionStorage.removeItem(STORED)));
}

function stored() {
  return withStorage(() => JSON.parse(sessionStorage.getItem(STORED)));
}

/** Returns true if the user is known to lack the role root. If its roles are unknown, the page lets the member decide. */
export function isTenant() {
  return session.auth && !session.root && session.permissions !== null;
}

/** Returns true between a login and the arrival of the user's roles. */
export function isSigningIn() {
  return isLoadingRoles;
}

/** Returns true if the user may read a range, which is { key } or { key, end }, or if that is unknown. */
export function mayRead(range) {
  return !isTenant() || allowsRange(session.permissions, 'read', range);
}

/** Returns true if the user may write a key, or all keys up to `end`, or if that is unknown. */
export function mayWrite(key, end) {
  return !isTenant() || allowsRange(session.permissions, 'write', { key, end });
}

/** Returns true if the user may read any key, or if that is unknown. */
export function readsAtAll() {
  return !isTenant() || session.permissions.some((one) => one.kind !== 'WRITE');
}

/** Returns true if the user may write any key, or if that is unknown. */
export function writesAtAll() {
  return !isTenant() || session.permissions.some((one) => one.kind !== 'READ');
}

/** Returns true if the user may list leases, which requires reading all their keys, or if that is unknown. */
export function mayListLeases() {
  return mayRead(prefixRange(new Uint8Array(0)));
}

/** Describes the ranges that the user may read. */
export function readable() {
  return (session.permissions ?? []).filter((one) => one.kind !== 'WRITE').map(describe);
}

/** Returns the first prefix that a tenant may read, for a form to begin with. Returns no bytes if all keys will do, or no prefix. */
export function firstPrefix() {
  const none = new Uint8Array(0);
  if (mayRead(prefixRange(none))) return none;
  return readable().find(({ prefix, key }) => prefix && !key)?.prefix ?? none;
}

/**
 * Returns the range that a form's prefix stands for. For a tenant that may read no prefix, an empty field stands for its first
 * readable range or key, which then has a `text`.
 */
export function formRange(prefix) {
  const range = prefixRange(prefix);
  if (prefix.length || mayRead(range) || firstPrefix().length) return range;
  const first = session.permissions.find((one) => one.kind !== 'WRITE');
  return first ? { key: first.key, end: first.end.length ? first.end : keyAfter(first.key), text: describe(first).text } : range;
}

/**
 * Throws if the member would refuse to 'read' or 'write' a range, and names what the user may access instead. Reloads the
 * permissions before that, because an administrator may just have granted one.
 */
export async function checkAccess(what, range) {
  const isAllowed = () => !isTenant() || allowsRange(session.permissions, what, range);
  if (isAllowed() || !(await refresh()) || isAllowed()) return;
  const others = session.permissions.filter((one) => one.kind.includes(what.toUpperCase()));
  throw api.denial(`${session.user} may ${what} ${others.map((one) => describe(one).text).join(', ') || 'no key'}.`);
}

function forget() {
  api.setToken(null);
  store(null);
  Object.assign(session, { user: null, roles: [], root: false, permissions: null });
}

/**
 * Restores the session after a reload, and asks if auth is enabled. A member without a quorum takes seconds to
 * answer that, so callers do not wait for the end. While `isPublic()` is true, the form does not open by itself.
 */
export async function begin(onChange, isPublic) {
  changed = onChange;
  isViewPublic = isPublic;
  if (!api.port.gateway) return;
  api.listen({ signIn: (error) => lost(error), denied: refresh });
  const kept = stored();
  if (kept?.token) {
    api.setToken(kept.token);
    Object.assign(session, { auth: true, user: kept.user });
    // The first view may be drawn before the member has answered.
    if (kept.roles) adopt(kept);
  }
  // Without an answer, a kept session is as good as its token.
  session.auth = (await authStatus())?.enabled ?? session.auth;
  if (!session.auth) forget();
  else if (api.hasToken()) await learn();
  else api.demandUser();
}

/** Returns { enabled, authRevision }, or null if the member does not know. */
async function authStatus() {
  try {
    return { enabled: false, ...(await api.call('auth/status')) };
  } catch {
    return null;
  }
}

/** Notices that an administrator has changed the user's permissions, or turned authentication off. */
export async function syncAccess() {
  // The view is not drawn again behind a dialog, so the change would be lost.
  if (!session.auth || !api.port.gateway || (document.querySelector('dialog[open]') && !asking)) return;
  const status = await authStatus();
  if (!status) return;
  if (!status.enabled) {
    forget();
    session.auth = false;
    api.forgetDemand();
    changed(true);
  } else if (status.authRevision !== authRevision && (await refresh())) authRevision = status.authRevision;
}

/** Puts roles, and permissions in the gateway's format, into the session. */
function adopt({ roles, permissions }) {
  Object.assign(session, { roles, root: roles.includes('root'), permissions: permissions.map(toPermission) });
}

/** Loads the roles and permissions of the user. Returns false if the member does not return them. */
async function learn() {
  const { user } = session;
  try {
    const { roles = [] } = await api.call('auth/user/get', { name: user });
    // The role root has no list of permissions.
    const named = roles.includes('root') ? [] : roles;
    const answers = await Promise.all(named.map((role) => api.call('auth/role/get', { role })));
    if (session.user !== user) return false;
    const access = { roles, permissions: answers.flatMap((answer) => answer.perm ?? []) };
    adopt(access);
    store({ ...stored(), ...access });
    return true;
  } catch {
    // The views show refusals when they matter.
    return false;
  }
}

/** As `learn`, but joins a call in progress, and draws the view again if the user's access has changed. */
function refresh() {
  if (session.user === null) return Promise.resolve(false);
  const before = JSON.stringify(session);
  refreshing ??= learn().then((isKnown) => {
    refreshing = null;
    if (isKnown && JSON.stringify(session) !== before) changed(true);
    return isKnown;
  });
  return refreshing;
}

/** Handles a call that needs a user: the token has expired, or auth was enabled. */
function lost(error) {
  if (asking) return;
  const had = session.user !== null;
  forget();
  session.auth = true;
  changed();
  if (declined || isViewPublic()) return;
  const reason = had ? 'Your session has ended. Please sign in again.' : '';
  signIn(/user name is empty/.test(error.message) ? '' : reason);
}

/** Allows the form to open again, after the user went to another view. */
export function mayAsk() {
  declined = false;
  // Without the gateway, `syncAccess` cannot ask whether authentication is still on.
  if (!api.port.gateway) api.forgetDemand();
}

/** Shows the form. Resolves when the user has signed in or cancelled. */
export function signIn(reason = '') {
  asking ??= form(reason).finally(() => {
    asking = null;
  });
  return asking;
}

/** Explains why no login works, or returns '' if the member has a leader. The metrics need no login. */
export async function quorumNotice() {
  // The banner reports a member that does not answer.
  const { text } = await api.probe('metrics').catch(() => ({ text: '' }));
  if (!/^etcd_server_has_leader 0$/m.test(text)) return '';
  // A member that was not reached since the start is known, but has no line as an active one.
  const others = [...text.matchAll(/^etcd_network_known_peers(\{Local="(\w+)",Remote="(?!\2")(\w+)"\}) 1$/gm)];
  const down = others.filter(([, labels]) => !text.includes(`etcd_network_active_peers${labels} 1`)).map((line) => line[3]);
  const missing = down.length ? ` It cannot reach the members ${down.join(', ')}.` : '';
  return `This member has no quorum, so you cannot sign in.${missing} Run kvctl doctor with the endpoints of all members.`;
}

/** Shows a quorum loss in the dialog for as long as it lasts. */
function showQuorum(dialog, problem) {
  const closing = new AbortController();
  dialog.closed.then(() => closing.abort());
  let shown = '';
  poll(async () => {
    const notice = await quorumNotice();
    if (notice !== shown) problem.show(notice);
    shown = notice;
  }, 2_000, closing.signal);
}

async function form(reason) {
  const dialog = openDialog('Sign in', { class: 'narrow' });
  const user = h('input', { name: 'user', autocomplete: 'username', required: true });
  const password = h('input', {
    name: 'password',
    type: 'password',
    autocomplete: 'current-password',
    required: true,
  });
  user.autocapitalize = 'none';
  user.spellcheck = false;
  const problem = problemBox();
  const submit = h('button', { type: 'submit', class: 'primary' }, 'Sign in');
  const onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = true;
    problem.show('');
    try {
      await authenticate(user.value, password.value);
      dialog.close(true);
    } catch (error) {
      problem.show((await quorumNotice()) || api.explain(error));
      password.select();
    } finally {
      submit.disabled = false;
    }
  };
  dialog.content.append(
    h(
      'form',
      { onsubmit },
      reason ? h('p', { class: 'notice' }, reason) : null,
      h('p', { class: 'muted' }, 'This cluster requires authentication. Your roles determine what you can see and change.'),
      field('User', user),
      field('Password', password),
      problem.element,
      h('div', { class: 'actions' }, button('Cancel', () => dialog.close(false)), submit),
    ),
  );
  user.focus();
  showQuorum(dialog, problem);
  const done = await dialog.closed;
  declined = !done;
  if (done) changed(true);
}

async function authenticate(name, password) {
  api.setToken(null);
  const { token } = await api.call('auth/authenticate', { name, password });
  api.setToken(token);
  store({ user: name, token });
  session.user = name;
  isLoadingRoles = true;
  await learn();
  isLoadingRoles = false;
}

export function signOut() {
  forget();
  api.demandUser();
  changed(true);
}

/** Shows the user with roles and permissions. */
export async function showUser() {
  const dialog = openDialog('Signed in', { class: 'narrow' });
  const list = (session.permissions ?? []).map((one) =>
    h('li', {}, h('span', { class: 'tag' }, one.kind.toLowerCase()), ' ', describe(one).text),
  );
  const rights = session.root
    ? h('p', {}, 'The root role allows everything.')
    : list.length
      ? h('ul', { class: 'plain' }, list)
      : h('p', { class: 'muted' }, 'No permissions are known.');
  const out = button('Sign out', () => dialog.close('out'), { class: 'danger' });
  dialog.content.append(
    h(
      'dl',
      { class: 'facts' },
      h('dt', {}, 'User'),
      h('dd', {}, session.user),
      h('dt', {}, 'Roles'),
      h('dd', {}, session.roles.join(', ') || 'none'),
    ),
    h('h3', {}, 'Permissions'),
    rights,
    h('p', { class: 'muted' }, 'Signing out removes the token from this tab. A copy of it stays valid until it expires, or the password changes.'),
    h('div', { class: 'actions' }, button('Close', () => dialog.close()), out),
  );
  if ((await dialog.closed) === 'out') signOut();
}
