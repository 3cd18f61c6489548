// The frame around the views: navigation, user, health of the member, theme and keyboard.

import * as api from './api.js';
import * as changes from './changes.js';
import * as cluster from './cluster.js';
import { button, h, ignoreRepeatedPresses, openDialog, pause, poll, withStorage } from './dom.js';
import * as keys from './keys.js';
import * as leases from './leases.js';
import * as metrics from './metrics.js';
import * as runbooks from './runbooks.js';
import { showStoredUndos } from './undo.js';
import * as users from './users.js';
import { begin, isTenant, mayAsk, mayListLeases, readsAtAll, session, showUser, signIn, syncAccess } from './session.js';
import * as watch from './watch.js';

/**
 * Views with `data` need the gateway, which a port for monitoring does not have. `isUsable` hides a view from some users.
 * A view that `isPublic` is the same for everybody, so no login form covers it, and a login does not draw it again.
 */
const VIEWS = [
  { name: 'cluster', view: cluster },
  { name: 'keys', view: keys, data: true, isUsable: readsAtAll },
  { name: 'watch', view: watch, data: true, isUsable: readsAtAll },
  { name: 'leases', view: leases, data: true, isUsable: mayListLeases },
  { name: 'metrics', view: metrics },
  { name: 'users', view: users, data: true, isUsable: () => !isTenant() },
  { name: 'runbooks', view: runbooks, isPublic: true },
  // Reached from Keys.
  { name: 'changes', view: changes, data: true, isUsable: readsAtAll, inside: 'keys' },
];

const HEALTH_MS = 5_000;
/** Time to learn who the user is before the first view is drawn without it. */
const SESSION_MS = 500;
const THEMES = ['system', 'light', 'dark'];
const ICONS = { system: '◐', light: '☀', dark: '☾' };

const at = (id) => document.getElementById(id);
const main = at('main');
let current = null;

function views() {
  return VIEWS.filter((one) => (!one.data || api.port.gateway) && (one.isUsable?.() ?? true));
}

/** Returns the view that the URL names, and its parameters. */
function requested() {
  const [path, query = ''] = location.hash.replace(/^#\/?/, '').split('?');
  return { wanted: views().find((one) => one.name === path) ?? views()[0], parameters: new URLSearchParams(query) };
}

/** Shows the view of the current URL. If it is already open, it only gets the new parameters, unless it is drawn `again`, which it may refuse. */
function route(again = false) {
  const { wanted, parameters } = requested();
  showNavigation(wanted);
  if (current?.name === wanted.name) {
    if (again && (wanted.isPublic || current.shown?.isKept?.())) return;
    if (!again && current.shown?.update) return current.shown.update(parameters);
  }
  current?.leaving.abort();
  if (!again) mayAsk();
  const leaving = new AbortController();
  main.replaceChildren();
  main.dataset.view = wanted.name;
  current = { name: wanted.name, leaving };
  current.shown = wanted.view.show(main, parameters, leaving.signal);
  document.title = `${wanted.view.title} · kvd`;
  at('nav').scrollIntoView({ block: 'nearest' });
}

function showNavigation(open) {
  const links = views().filter((one) => !one.inside).map(({ name, view }, i) =>
    h('a', { href: `#/${name}`, title: `${view.title} (${i + 1})`, 'data-view': name }, view.title),
  );
  // A link that is replaced would lose the focus.
  if (at('nav').textContent !== links.map((link) => link.textContent).join('')) at('nav').replaceChildren(...links);
  for (const link of at('nav').children) link.ariaCurrent = link.dataset.view === (open.inside ?? open.name) ? 'page' : null;
}

function showSession() {
  const element = at('user');
  element.hidden = !session.auth || !api.port.gateway;
  element.textContent = session.user ?? 'Sign in';
  element.title = session.user ? 'User and permissions, sign out' : 'Sign in';
}

/** Called after the user signed in or out, or the session ended. */
function sessionChanged(again) {
  showSession();
  // An open dialog keeps the user's input.
  if (!again || document.querySelector('dialog[open]')) return;
  lookAtCluster();
  route(true);
}

let silentSince = null;

function answered(ok) {
  if (ok) silentSince = null;
  else silentSince ??= Date.now();
  const banner = at('banner');
  if (banner.hidden === ok) return;
  banner.hidden = ok;
  if (ok) return;
  const time = new Date(silentSince).toLocaleTimeString('en-GB');
  banner.textContent = `This member has not responded since ${time}. The page may show stale data. Trying again…`;
  setHealth('bad', 'unreachable');
}

function setHealth(kind, text) {
  const element = at('health');
  if (element.textContent === text) return;
  element.className = `pill ${kind}`;
  element.textContent = text;
}

/** Shows one mark for the whole cluster, and the name of this member. */
async function lookAtCluster() {
  // Only users may see the members. To ask without one would open the login form again and again.
  if (session.auth && session.user === null) return lookAtMember();
  try {
    const members = await api.getJson('v1/members?findings');
    const own = members.members.find((member) => member.id === members.member_id);
    showWhere(own?.name || members.member_id, `This page is served by member ${members.member_id}`);
    setHealth(...cluster.mark(members));
  } catch (error) {
    if (error.unreachable) return;
    if (error.needsUser) session.auth = true;
    await lookAtMember();
  }
}

/** Asks what everyone may know: whether the cluster available this member's clients. */
async function lookAtMember() {
  showWhere(location.host, 'This page is served from here');
  try {
    const { status, text } = await api.probe('health');
    if (status === 200) return setHealth('good', 'cluster available');
    let reason = text.trim();
    try {
      reason = JSON.parse(text).reason || reason;
    } catch {
      // Shows the text unchanged.
    }
    setHealth('bad', reason);
  } catch {
    // The banner reports it.
  }
}

function showWhere(name, title) {
  at('where').textContent = name;
  at('where').title = title;
}

function theme() {
  return document.documentElement.dataset.theme ?? 'system';
}

function setTheme(name) {
  if (name === 'system') delete document.documentElement.dataset.theme;
  else document.documentElement.dataset.theme = name;
  withStorage(() => (name === 'system' ? localStorage.removeItem('kvd.theme') : localStorage.setItem('kvd.theme', name)));
  showTheme();
}

function showTheme() {
  const element = at('theme');
  element.textContent = ICONS[theme()];
  element.title = `Theme: ${theme()} (t)`;
  element.setAttribute('aria-label', `Theme: ${theme()}. Change`);
}

function nextTheme() {
  setTheme(THEMES[(THEMES.indexOf(theme()) + 1) % THEMES.length]);
}

const SHORTCUTS = [
  ['1, 2, …', 'switch views'],
  ['/', 'go to the search field'],
  ['?', 'this help'],
  ['t', 'theme: system, light, dark'],
  ['r', 'reload the data'],
  ['Esc', 'close a dialog, leave a field'],
];
const VIEW_SHORTCUTS = {
  Keys: [
    ['j, k', 'next key, previous key'],
    ['n', 'new key'],
    ['e', 'edit'],
    ['d', 'delete the selected keys, or else the open one'],
    ['x', 'select keys to delete'],
    ['w', 'watch'],
    ['Ctrl Enter', 'review your edit'],
  ],
  Watch: [
    ['s', 'start, stop'],
    ['p', 'pause, resume'],
    ['c', 'clear'],
  ],
};

function showHelp() {
  if (document.querySelector('dialog[open]')) return;
  const dialog = openDialog('Help');
  const list = (rows) =>
    h('dl', { class: 'shortcuts' }, rows.map(([key, text]) => [h('dt', {}, h('kbd', {}, key)), h('dd', {}, text)]));
  dialog.content.append(
    h('h3', {}, 'Everywhere'),
    list(SHORTCUTS),
    ...(api.port.gateway
      ? Object.entries(VIEW_SHORTCUTS).flatMap(([name, rows]) => [h('h3', {}, name), list(rows)])
      : []),
    h('h3', {}, 'Notes'),
    h('p', {}, 'The web UI is a client of the member that serves it, and uses the permissions of the signed-in user.'),
    h('p', {}, 'Bytes that are not text are written as \\xNN, in names and in search. A change is made only if the key has not changed since you read it.'),
    h('p', { class: 'muted' }, `kvd ${api.port.version}`),
    h('div', { class: 'actions' }, button('Close', () => dialog.close(), { class: 'primary' })),
  );
  dialog.content.querySelector('.actions button').focus();
}

function isTyping(target) {
  return target.closest?.('input:not([type=checkbox], [type=radio]), textarea, select') !== null;
}

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.defaultPrevented) return;
  if (document.querySelector('dialog[open]')) return;
  if (isTyping(event.target)) {
    if (event.key === 'Escape') event.target.blur();
    return;
  }
  const number = Number(event.key);
  const view = Number.isInteger(number) && number > 0 ? views().filter((one) => !one.inside)[number - 1] : null;
  const act = view ? () => location.assign(`#/${view.name}`) : { '?': showHelp, t: nextTheme, ...current?.shown?.shortcuts }[event.key];
  if (!act) return;
  event.preventDefault();
  act();
}

async function start() {
  ignoreRepeatedPresses();
  showStoredUndos();
  showTheme();
  at('theme').addEventListener('click', nextTheme);
  at('help').addEventListener('click', showHelp);
  at('skip').addEventListener('click', () => main.focus());
  at('user').addEventListener('click', () => (session.user ? showUser() : signIn()));
  document.addEventListener('keydown', onKey);
  document.addEventListener('cluster-state', ({ detail }) => setHealth(...detail));
  api.listen({ answered });
  while (!(await api.loadPort().catch(() => null))) await pause(2_000);
  const begun = begin(sessionChanged, () => requested().wanted.isPublic);
  const late = await Promise.race([begun.then(() => false), pause(SESSION_MS).then(() => true)]);
  showSession();
  window.addEventListener('hashchange', () => route());
  route();
  poll(lookAtCluster, HEALTH_MS, new AbortController().signal);
  // Without a quorum this takes seconds, which must not delay the health mark.
  begun.then(() => poll(syncAccess, HEALTH_MS, new AbortController().signal));
  if (!late) return;
  const hadAuth = session.auth;
  await begun;
  // The views depend on the user's permissions.
  sessionChanged(session.auth || hadAuth);
}

start();
