// The user of the page. The token is in memory, and in sessionStorage so that a reload keeps it.
// Closing the tab deletes it.

import * as api from './api.js';
import { button, field, h, openDialog, problemBox } from './dom.js';
import { allows, describe, toPermission } from './permissions.js';

const STORED = 'kvd.session';

/** `user` is null without a signed-in user. `permissions` is null if they are unknown. */
export const session = { auth: false, user: null, roles: [], root: false, permissions: null };

let changed = () => {};
let asking = null;
/** True after the user has cancelled the form. Calls in the background then do not open it again. */
let declined = false;

function store(value) {
  try {
    if (value) sessionStorage.setItem(STORED, JSON.stringify(value));
    else sessionStorage.removeItem(STORED);
  } catch {
    // Storage may be forbidden. The token then lasts until the page is closed.
  }
}

function stored() {
  try {
    return JSON.parse(sessionStorage.getItem(STORED) ?? 'null');
  } catch {
    return null;
  }
}

/** Returns true if the user may write a key, or if that is unknown, because the member decides. */
export function mayWrite(key) {
  if (!session.auth || session.root || session.permissions === null) return true;
  return allows(session.permissions, 'write', key);
}

/** Returns true if the user may write any key, or if that is unknown. */
export function writesAtAll() {
  if (!session.auth || session.root || session.permissions === null) return true;
  return session.permissions.some((one) => one.kind !== 'READ');
}

/** Returns the ranges that the user may read, for use if a larger range is refused. */
export function readable() {
  return (session.permissions ?? [])
    .filter((one) => one.kind !== 'WRITE')
    .map(describe)
    .filter((range) => range.prefix !== null);
}

function forget() {
  api.setToken(null);
  store(null);
  Object.assign(session, { user: null, roles: [], root: false, permissions: null });
}

/**
 * Restores the session after a reload, and asks if auth is enabled. A member without a quorum takes seconds to
 * answer that, so callers do not wait for the end.
 */
export async function begin(onChange) {
  changed = onChange;
  if (!api.port.gateway) return;
  api.listen({ signIn: (error) => lost(error) });
  const kept = stored();
  if (kept?.token) api.setToken(kept.token);
  // Without an answer, a kept session is as good as its token.
  session.auth = (await isAuthEnabled()) ?? Boolean(kept?.token);
  if (!session.auth) api.setToken(null);
  else if (api.hasToken() && session.user === null) await adopt(kept.user);
}

/** Returns null if the member does not know. */
async function isAuthEnabled() {
  try {
    return (await api.call('auth/status')).enabled === true;
  } catch {
    return null;
  }
}

async function adopt(user) {
  session.user = user;
  await learn();
}

/** Loads the roles and permissions of the user, if the member returns them. */
async function learn() {
  const { user } = session;
  try {
    const { roles = [] } = await api.call('auth/user/get', { name: user });
    session.roles = roles;
    session.root = roles.includes('root');
    // The role root has no list of permissions.
    const named = session.root ? [] : roles;
    const answers = await Promise.all(named.map((role) => api.call('auth/role/get', { role })));
    session.permissions = answers.flatMap((answer) => (answer.perm ?? []).map(toPermission));
  } catch {
    // The views show refusals when they matter.
  }
}

/** Handles a call that needs a user: the token has expired, or auth was enabled. */
function lost(error) {
  if (asking) return;
  const had = session.user !== null;
  forget();
  session.auth = true;
  changed();
  if (declined) return;
  const reason = had ? 'Your session has ended. Please sign in again.' : '';
  signIn(/user name is empty/.test(error.message) ? '' : reason);
}

/** Allows the form to open again, after the user went to another view. */
export function mayAsk() {
  declined = false;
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
async function showQuorum(dialog, problem) {
  let isOpen = true;
  dialog.closed.then(() => (isOpen = false));
  let shown = '';
  while (isOpen) {
    const notice = await quorumNotice();
    if (notice !== shown) problem.show(notice);
    shown = notice;
    await new Promise((resolve) => setTimeout(resolve, 2000));
  }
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
  await adopt(name);
}

export function signOut() {
  forget();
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
    h('div', { class: 'actions' }, button('Close', () => dialog.close()), out),
  );
  if ((await dialog.closed) === 'out') signOut();
}
