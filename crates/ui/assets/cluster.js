// All members as this member sees them, their problems, the backup, and autopilot's plans.

import * as api from './api.js';
import { size } from './bytes.js';
import { button, confirm, count, duration, h, plural, poll, problemBox, table, toast } from './dom.js';
import { signIn } from './session.js';

const INTERVAL_MS = 2_000;
/** Age of the backup in seconds that is a problem. */
const BACKUP_AGE_MAX = 300;

export const title = 'Cluster';

const COLUMNS = [
  { label: 'Member' },
  { label: 'Role' },
  { label: 'Health' },
  { label: 'Lag', class: 'number' },
  { label: 'Applied', class: 'number' },
  { label: 'Committed', class: 'number' },
  { label: 'Term', class: 'number' },
  { label: 'Store' },
  { label: 'Version' },
];

const ALARMS = {
  NOSPACE: 'The store is full: writes are refused. Delete keys, compact, defragment each member, then disarm the alarm.',
  CORRUPT: 'The members do not hold the same data: writes are refused. Replace the member that differs.',
};

/** Returns the state of the whole cluster as [kind, text]. */
export function mark({ members, alarms, leader_id: leader }) {
  const { voters, answering, spare } = quorum(members);
  if (spare < 0) return ['bad', `${answering.length} of ${voters.length} answer: no quorum`];
  if (BigInt(`0x${leader}`) === 0n) return ['bad', 'no leader'];
  if (alarms.length) return ['bad', [...new Set(alarms.map(({ alarm }) => `alarm ${alarm}`))].join(', ')];
  const ailing = members.filter((member) => !member.healthy && member.received_percent === undefined);
  if (ailing.length) return ['warn', `${plural(ailing.length, 'member')} of ${members.length} not healthy`];
  const bad = conditions(members).filter(({ state }) => state === 'bad');
  if (bad.length) return ['warn', plural(bad.length, 'problem')];
  return ['good', 'cluster healthy'];
}

/** Returns the health conditions of all members, the bad ones first. Equal ones are merged, with their members. */
function conditions(members) {
  const merged = new Map();
  for (const member of members) {
    for (const condition of member.conditions ?? []) {
      const key = [condition.name, condition.state, condition.cause].join();
      if (!merged.has(key)) merged.set(key, { ...condition, members: new Set() });
      merged.get(key).members.add(member.name || member.id);
    }
  }
  const rank = ({ state }) => ['bad', 'unknown', 'good'].indexOf(state);
  return [...merged.values()].toSorted((a, b) => rank(a) - rank(b));
}

/** Returns the members that vote, those of them that answer, and how many more may fail. */
function quorum(members) {
  const voters = members.filter((member) => member.role !== 'learner');
  const answering = voters.filter((member) => member.version !== undefined);
  return { voters, answering, spare: answering.length - (Math.floor(voters.length / 2) + 1) };
}

export function show(root, _parameters, signal) {
  const view = new ClusterView(root);
  poll(() => view.load(signal), INTERVAL_MS, signal);
  return { shortcuts: { r: () => view.load(signal) } };
}

class ClusterView {
  constructor(root) {
    this.problem = problemBox();
    this.summary = h('dl', { class: 'summary' });
    this.alarms = h('section', { class: 'panel alarmed', 'aria-label': 'Alarms', hidden: true });
    this.members = table('Members', COLUMNS);
    this.conditions = h('section', { class: 'panel', 'aria-label': 'Conditions', hidden: true });
    this.checks = h('ul', { class: 'checks' });
    this.backup = h('section', { class: 'panel', 'aria-label': 'Backup', hidden: true });
    this.autopilot = h('section', { class: 'panel', 'aria-label': 'Autopilot', hidden: true });
    this.actions = h('section', { class: 'panel', 'aria-label': 'Maintenance', hidden: !api.port.gateway });
    this.urls = new Map();
    this.told = h(
      'div',
      { class: 'stack', hidden: true },
      this.summary,
      this.alarms,
      h('section', { class: 'panel', 'aria-label': 'Members' }, h('h2', {}, 'Members'), this.members.element),
      this.conditions,
      this.backup,
      this.autopilot,
      this.actions,
    );
    const body = h(
      'div',
      { class: 'stack' },
      this.told,
      h('section', { class: 'panel', 'aria-label': 'Checks' }, h('h2', {}, 'Checks of this member'), this.checks),
    );
    root.append(h('h1', { class: 'visually-hidden' }, 'Cluster'), this.problem.element, body);
  }

  async load(signal) {
    await Promise.all([
      this.loadMembers(signal),
      this.loadChecks(signal),
      this.loadBackup(signal),
      this.loadAutopilot(signal),
    ]);
  }

  async loadMembers(signal) {
    try {
      const cluster = await api.getJson('v1/members', signal);
      this.problem.show('');
      await this.learnUrls(cluster, signal);
      this.showCluster(cluster);
      this.told.hidden = false;
    } catch (error) {
      if (api.isAborted(error)) return;
      // The banner already reports it, with the time.
      this.problem.show(error.unreachable ? '' : this.refusal(error));
      if (error.needsUser) this.told.hidden = true;
      if (error.needsUser && api.port.gateway) this.problem.element.append(' ', signInButton());
    }
  }

  refusal(error) {
    if (!error.needsUser) return api.explain(error);
    return api.port.gateway
      ? 'Sign in to see the state of the members.'
      : 'Only users can see the state of the members. Sign in on the client port.';
  }

  /** Loads the members' client URLs, if there is a member without known URLs. */
  async learnUrls(cluster, signal) {
    if (!api.port.gateway || cluster.members.every((member) => this.urls.has(member.id))) return;
    try {
      const answer = await api.call('cluster/member/list', { linearizable: false }, signal);
      for (const member of cluster.members) this.urls.set(member.id, []);
      for (const member of answer.members ?? []) {
        this.urls.set(BigInt(member.ID).toString(16), member.clientURLs ?? []);
      }
    } catch (error) {
      if (api.isAborted(error)) throw error;
      // A learner refuses this call. The table then has no links.
      for (const member of cluster.members) this.urls.set(member.id, []);
    }
  }

  showCluster(cluster) {
    const byName = (a, b) => (a.name || '~').localeCompare(b.name || '~', 'en', { numeric: true });
    const members = cluster.members.toSorted(byName);
    const { voters, answering, spare } = quorum(members);
    const leader = members.find((member) => member.id === cluster.leader_id);
    const newest = Math.max(0, ...members.map((member) => member.revision ?? 0));
    const facts = [
      ['Members', `${answering.length} of ${voters.length} answer`, answering.length < voters.length ? 'warn' : ''],
      ['Quorum', margin(spare, voters.length), spare < 0 ? 'bad' : spare === 0 && voters.length > 2 ? 'warn' : ''],
      ['Leader', leader ? leader.name || leader.id : 'none', leader ? '' : 'bad'],
      ['Alarms', cluster.alarms.length || 'none', cluster.alarms.length ? 'bad' : ''],
      ['Revision', count(newest), ''],
      ['Cluster', cluster.cluster_id, 'mono'],
    ];
    this.summary.replaceChildren(
      ...facts.map(([name, text, kind]) => h('div', {}, h('dt', {}, name), h('dd', { class: kind }, text))),
    );
    this.showAlarms(cluster);
    showConditions(this.conditions, conditions(members));
    renew(this.actions, 'Maintenance', actions(cluster, members));
    this.members.body.replaceChildren(
      ...members.map((member) => this.members.label(this.row(member, cluster))),
    );
  }

  /** Lists the alarms, with what ends them. */
  showAlarms({ alarms, members }) {
    this.alarms.hidden = alarms.length === 0;
    const list = alarms.map(({ member_id: id, alarm }) => {
      const name = members.find((member) => member.id === id)?.name || id;
      return h('li', {}, h('strong', {}, alarm), ` raised by ${name}. `, ALARMS[alarm] ?? '');
    });
    const buttons = api.port.gateway ? remedies(alarms) : [];
    renew(this.alarms, 'Alarms', buttons, h('ul', { class: 'plain', role: 'alert' }, list));
  }

  row(member, cluster) {
    const known = member.version !== undefined;
    const here = member.id === cluster.member_id;
    const name = h(
      'th',
      { scope: 'row' },
      h('div', { class: 'member' }, this.memberLink(member), here ? h('span', { class: 'tag' }, 'this member') : null),
      h('div', { class: 'mono muted small' }, member.id),
    );
    const cell = (text, kind) => h('td', { class: kind }, known ? text : '–');
    const patch = member.version === member.kvd_version ? '' : ` (kvd ${member.kvd_version})`;
    return h(
      'tr',
      {},
      name,
      h('td', {}, h('span', { class: `tag role-${member.role}` }, member.role)),
      h('td', {}, health(member)),
      cell(count(member.lag ?? 0), `number${member.lag > 1_000 ? ' warn' : ''}`),
      cell(count(member.raft_applied_index ?? 0), 'number'),
      cell(count(member.raft_index ?? 0), 'number'),
      cell(count(member.raft_term ?? 0), 'number'),
      h('td', {}, known ? store(member) : '–'),
      cell(`${member.version}${patch}`),
    );
  }

  /** Returns a link to the member's own page. Members may publish any URL; only HTTP counts. */
  memberLink(member) {
    const name = member.name || 'not started';
    const url = (this.urls.get(member.id) ?? []).find((text) => /^https?:\/\//.test(text) && URL.canParse(text));
    if (!url) return h('span', {}, name);
    return h('a', { href: new URL('/ui/', url).href, rel: 'noreferrer', title: `${url}/ui/` }, name);
  }

  async loadChecks(signal) {
    try {
      const { text } = await api.probe('readyz?verbose', signal);
      const lines = text.split('\n').filter((line) => /^\[[+-]\]/.test(line));
      this.checks.replaceChildren(
        ...lines.map((line) => {
          const good = line.startsWith('[+]');
          const [, name, words] = /^\[.\](\S+) ?(.*)$/.exec(line) ?? [null, line, ''];
          return h('li', {}, state(good), ' ', name.replaceAll('_', ' '), good ? '' : `: ${words}`);
        }),
      );
    } catch (error) {
      if (!api.isAborted(error)) this.checks.replaceChildren(h('li', {}, state(false), ' ', api.explain(error)));
    }
  }

  async loadBackup(signal) {
    try {
      const status = await api.getJson('v1/backup', signal);
      this.backup.hidden = !status.enabled;
      if (status.enabled) showBackup(this.backup, status);
    } catch (error) {
      if (!api.isAborted(error)) this.backup.hidden = true;
    }
  }

  async loadAutopilot(signal) {
    if (!api.port.autopilot) return;
    try {
      const status = await api.getJson('v1/autopilot', signal);
      // Without a login the answer has only the health.
      this.autopilot.hidden = !status.phase;
      if (status.phase) showAutopilot(this.autopilot, status);
    } catch (error) {
      if (!api.isAborted(error)) this.autopilot.hidden = true;
    }
  }
}

/** Fills a panel, if it would change. A button that is replaced would lose the focus. */
function renew(panel, title, buttons, ...content) {
  const shown = [...content, ...buttons].map((one) => one.textContent).join();
  if (panel.dataset.shown === shown) return;
  panel.dataset.shown = shown;
  panel.replaceChildren(h('h2', {}, title), ...content, h('div', { class: 'buttons' }, buttons));
}

function compaction() {
  const text = 'Removes the history of all keys, on all members. Keys keep their values, but earlier ones cannot be read or restored any more.';
  return action('Compact', text, async () => {
    const { header } = await api.call('maintenance/status');
    await api.call('kv/compaction', { revision: header.revision, physical: true }, undefined, 0);
  });
}

function defragmentation() {
  return action(
    'Defragment this member',
    'Frees the disk space that its store does not use. It answers slowly meanwhile.',
    () => api.call('maintenance/defragment', {}, undefined, 0),
  );
}

/** Offers what ends an alarm, in the order of the steps. */
function remedies(alarms) {
  const disarm = action('Disarm alarms', 'Writes are accepted again. Do this after the cause is gone.', async () => {
    for (const { member_id: id, alarm } of alarms) {
      await api.call('maintenance/alarm', { action: 'DEACTIVATE', memberID: decimal(id), alarm });
    }
  });
  const isFull = alarms.some(({ alarm }) => alarm === 'NOSPACE');
  return isFull ? [compaction(), defragmentation(), disarm] : [disarm];
}

/** Offers what an operator does now and then. The member refuses users who may not. */
function actions({ leader_id: leader, member_id: here }, members) {
  const buttons = [
    compaction(),
    defragmentation(),
    button('Download a snapshot', download, { title: 'A file for `kvutl snapshot restore`' }),
  ];
  // Only the leader can hand over.
  if (leader !== here) return buttons;
  const heirs = members.filter((member) => member.role === 'follower' && member.healthy);
  const transfers = heirs.map((heir) =>
    action(`Make ${heir.name} the leader`, 'Requests wait for a moment.', () =>
      api.call('maintenance/transfer-leadership', { targetID: decimal(heir.id) }),
    ),
  );
  return [...buttons, ...transfers];
}

/** Saves the file that `kvctl snapshot save` writes. */
async function download(event) {
  const asked = event.currentTarget;
  asked.disabled = true;
  try {
    const url = URL.createObjectURL(await api.getFile('v1/snapshot'));
    h('a', { href: url, download: 'snapshot.db' }).click();
    // The browser has the file by then.
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
  } catch (error) {
    toast(api.explain(error), 'error');
  } finally {
    asked.disabled = false;
  }
}

/** Returns an ID as the gateway takes it. */
function decimal(id) {
  return BigInt(`0x${id}`).toString();
}

function action(label, text, run) {
  return button(`${label}…`, async () => {
    if (!(await confirm(label, h('p', {}, text), label, 'primary'))) return;
    try {
      await run();
      toast(`${label}: done.`, 'good');
    } catch (error) {
      toast(api.explain(error), 'error');
    }
  });
}

function signInButton() {
  return h('button', { type: 'button', onclick: () => signIn() }, 'Sign in…');
}

function margin(spare, voters) {
  if (spare < 0) return 'lost: writes and linearizable reads fail';
  if (voters === 1) return 'one member, no spare';
  if (spare === 0) return 'no further member may fail';
  return `${spare} more may fail`;
}

/** Shows health by shape, word and colour. */
function state(good) {
  return h('span', { class: `state ${good ? 'good' : 'bad'}`, role: 'img', 'aria-label': good ? 'good' : 'failed' }, good ? '●' : '▲');
}

function health(member) {
  const joining = member.received_percent;
  if (joining !== undefined) {
    const label = `receives the store: ${joining} %`;
    return [h('progress', { max: 100, value: joining, 'aria-label': label }), ` ${label}`];
  }
  if (member.healthy) return [state(true), ' healthy'];
  const problems = member.problems.length ? member.problems.join('; ') : 'not healthy';
  return [state(false), ' ', h('span', { class: 'bad' }, problems)];
}

function store(member) {
  const quota = member.db_size_quota;
  const text = `${size(member.db_size)}, ${size(member.db_size_in_use)} in use`;
  if (!(quota > 0)) return text;
  const part = member.db_size / quota;
  const label = `${(part * 100).toFixed(part < 0.1 ? 1 : 0)} % of the quota of ${size(quota)}`;
  const bar = h('meter', { min: 0, max: 1, high: 0.8, optimum: 0, value: part, title: label, 'aria-label': label });
  return [bar, ' ', text];
}

/** Lists the conditions that are not good with their causes and remedies, and the notes and names of the others. */
function showConditions(panel, all) {
  const words = (name) => name.replaceAll('_', ' ');
  const open = all.filter(({ state }) => state !== 'good');
  const lines = open.map(({ name, state: kind, cause, remedy, members }) =>
    kind === 'bad'
      ? h('li', {}, state(false), ' ', h('span', { class: 'bad' }, cause), `. ${remedy}`)
      : h('li', { class: 'muted' }, `? ${words(name)} of ${[...members].join(', ')} is unknown: ${cause}`),
  );
  const noted = all.filter(({ state, cause }) => state === 'good' && cause);
  lines.push(...noted.map(({ cause }) => h('li', { class: 'muted' }, state(true), ` ${cause}`)));
  const good = [...new Set(all.map(({ name }) => name))].filter((name) => open.every((other) => other.name !== name));
  if (good.length) lines.push(h('li', {}, state(true), ` Good: ${good.map(words).join(', ')}`));
  panel.hidden = all.length === 0;
  renew(panel, 'Conditions', [], h('ul', { class: 'plain' }, lines));
}

/** Fills the panel of the continuous backup: its age, what can be restored, and the last verification. */
function showBackup(panel, { to, newest, age_seconds: age, is_complete: whole, restorable_since: since, gaps = [], problem, proof, failure }) {
  const when = (seconds) => new Date(seconds * 1_000).toLocaleString();
  const lag = whole ? 'complete' : `${duration(age)} behind`;
  const rows = [
    ['Destination', to, ''],
    ['Newest', newest ? `revision ${count(newest.revision)}, ${lag}` : 'nothing so far', age > BACKUP_AGE_MAX ? 'bad' : ''],
    ['Restorable', since ? `since ${when(since)}` : `nothing: ${problem ?? 'not checked so far'}`, problem ? 'bad' : ''],
    ...gaps.map((gap) => ['Gap', `${when(gap.from)} to ${when(gap.until)}`, 'bad']),
    ['Verification', proof ? `${when(proof.time)}: ${proof.ok ? 'equal' : proof.error}` : 'none so far', proof?.ok === false ? 'bad' : ''],
  ];
  if (failure) rows.push(['Failure', `cannot ${failure.action}: ${failure.error}`, 'bad']);
  panel.replaceChildren(
    h('h2', {}, 'Backup'),
    h('dl', { class: 'facts' }, rows.map(([name, value, kind]) => [h('dt', {}, name), h('dd', { class: kind }, value)])),
  );
}

/** Fills autopilot's panel: wanted members, the next action with its reason, and past actions. */
function showAutopilot(panel, status) {
  const rows = [['State', status.enabled ? status.phase : 'off: members are added and removed by hand']];
  if (status.reason) rows.push(['Reason', status.reason]);
  if (status.desired_replicas !== null && status.desired_replicas !== undefined) {
    const source = status.desired_source ? ` by ${status.desired_source}` : '';
    rows.push(['Wanted', `${plural(status.desired_replicas, 'member')}${source}`]);
  }
  if (status.desired_error) rows.push(['Error', status.desired_error]);
  if (status.enabled) rows.push(['Next', status.next ? deed(status.next) : 'nothing to do']);
  const list = (name, entries) => {
    if (entries?.length) rows.push([name, h('ul', { class: 'plain' }, entries.map((entry) => h('li', {}, entry)))]);
  };
  list('Waiting', status.held?.map(({ member, reason }) => `${member}: ${reason}`));
  list('Done', status.actions?.slice(0, 5).map(done));
  panel.replaceChildren(
    h('h2', {}, 'Autopilot'),
    h('dl', { class: 'facts' }, rows.map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)])),
  );
}

function deed({ action, member, reason }) {
  return `${action} ${member}${reason ? `: ${reason}` : ''}`;
}

function done(action) {
  const failed = action.error ? `, failed: ${action.error}` : '';
  return `${duration((action.age_ms ?? 0) / 1_000)} ago: ${deed(action)}${failed}`;
}
