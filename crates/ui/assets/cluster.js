// All members as this member sees them, their problems, the traffic, the backup, and autopilot's plans.
// A tenant sees its own access first, and none of the operator's panels.

import { accessPanels } from './access.js';
import * as api from './api.js';
import { busiestPanel } from './busiest.js';
import { size } from './bytes.js';
import { chartsView } from './charts.js';
import { answers, checkedView, conditionNames, conditions, downSince, problemsView, quorum, state } from './conditions.js';
import { askBeforeLeaving, button, confirm, count, duration, h, lastingToast, plural, poll, problemBox, table, toast } from './dom.js';
import { quotasPanel } from './quotas.js';
import { isTenant, quorumNotice, session, signIn } from './session.js';

const INTERVAL_MS = 2_000;

/** The labels of the running actions. They outlive the view and its buttons. */
const running = new Set();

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

/** The conditions that a compaction and a defragmentation can end. */
const SPACE = ['quota', 'fragmentation'];

/** The checks of /readyz, as [passed, failed]. */
const CHECKS = {
  data_corruption: ['no corruption alarm', 'corruption alarm'],
  serializable_read: ['local reads succeed', 'local reads fail'],
  linearizable_read: ['quorum reads succeed', 'quorum reads fail'],
  non_learner: ['voting member', 'non-voting member'],
};

/** Returns the state of the whole cluster as [kind, text]. */
export function mark({ members, alarms, findings, leader_id: leader }) {
  const { voters, answering, spare } = quorum(members);
  if (spare < 0) return ['bad', `${answering.length} of ${voters.length} reachable: no quorum`];
  if (BigInt(`0x${leader}`) === 0n) return ['bad', 'no leader'];
  if (alarms.length) return ['bad', [...new Set(alarms.map(({ alarm }) => `alarm ${alarm}`))].join(', ')];
  if (findings.length) return ['warn', plural(findings.length, 'problem')];
  return ['good', 'cluster healthy'];
}

export function show(root, _parameters, signal) {
  const view = new ClusterView(root, signal);
  // Each part refreshes by itself, because without a quorum some answers take many seconds.
  const parts = [view.loadMembers, view.loadChecks, ...(isTenant() ? [] : [view.loadBackup, view.loadAutopilot])];
  const loads = parts.map((load) => load.bind(view, signal));
  for (const load of loads) poll(load, INTERVAL_MS, signal);
  return { shortcuts: { r: () => loads.forEach((load) => load()) } };
}

class ClusterView {
  constructor(root, signal) {
    this.problem = problemBox();
    this.summary = h('dl', { class: 'summary' });
    this.problems = h('section', { class: 'panel alarmed', 'aria-label': 'Problems', hidden: true });
    this.members = table('Members', COLUMNS);
    this.conditions = h('section', { class: 'panel', 'aria-label': 'Conditions', hidden: true });
    this.checks = h('ul', { class: 'checks' });
    this.backup = h('section', { class: 'panel', 'aria-label': 'Backup', hidden: true });
    this.autopilot = h('section', { class: 'panel', 'aria-label': 'Autopilot', hidden: true });
    this.actions = h('section', { class: 'panel', 'aria-label': 'Maintenance', hidden: !api.port.gateway });
    this.hasFailedCheck = false;
    this.urls = new Map();
    this.told = h(
      'div',
      { class: 'stack', hidden: true },
      isTenant() ? accessPanels(session.permissions, signal) : null,
      this.summary,
      this.problems,
      h('section', { class: 'panel', 'aria-label': 'Members' }, h('h2', {}, 'Members'), this.members.element),
      h('section', { 'aria-label': 'Traffic' }, chartsView(signal, ['requests', 'latency', 'errors'])),
      isTenant() ? null : [busiestPanel(signal, 1), this.conditions, this.backup, quotasPanel(signal), this.autopilot, this.actions],
    );
    const body = h(
      'div',
      { class: 'stack' },
      this.told,
      h('section', { class: 'panel', 'aria-label': 'Checks' }, h('h2', {}, 'Health checks on this member'), this.checks),
    );
    root.append(h('h1', { class: 'visually-hidden' }, 'Cluster'), this.problem.element, body);
  }

  async loadMembers(signal) {
    try {
      const cluster = await api.getJson('v1/members?findings', signal);
      this.problem.show('');
      await this.learnUrls(cluster, signal);
      this.showCluster(cluster);
      this.told.hidden = false;
      // The mark in the header must not lag behind this view.
      document.dispatchEvent(new CustomEvent('cluster-state', { detail: mark(cluster) }));
    } catch (error) {
      if (api.isAborted(error)) return;
      // The banner already reports it, with the time.
      this.problem.show(error.unreachable ? '' : await this.refusal(error));
      if (error.needsUser) this.told.hidden = true;
      if (error.needsUser && api.port.gateway) this.problem.element.append(' ', button('Sign in…', () => signIn()));
    }
  }

  async refusal(error) {
    if (!error.needsUser) return api.explain(error);
    const notice = await quorumNotice();
    if (notice) return notice;
    return api.port.gateway
      ? 'Sign in to see the state of the members.'
      : 'Sign in on the client port to see the state of the members.';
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
      ['Members', `${answering.length} of ${voters.length} reachable`, answering.length < voters.length ? 'warn' : ''],
      ['Quorum', margin(spare, voters.length), spare < 0 ? 'bad' : spare === 0 && voters.length > 2 ? 'warn' : ''],
      ['Leader', leader ? leader.name || leader.id : 'none', leader ? '' : 'bad'],
      ['Alarms', cluster.alarms.length || 'none', cluster.alarms.length ? 'bad' : ''],
      ['Revision', newest, ''],
      ['Cluster', cluster.cluster_id, 'mono'],
    ];
    if (!api.port.gateway) facts.push(['Quotas and load', 'not checked on this port', '']);
    this.summary.replaceChildren(
      ...facts.map(([name, text, kind]) => h('div', {}, h('dt', {}, name), h('dd', { class: kind }, text))),
    );
    const hasQuorum = spare >= 0 && leader !== undefined;
    const all = conditions(members);
    this.problems.hidden = cluster.findings.length === 0 && cluster.alarms.length === 0;
    const mayRepair = api.port.gateway && hasQuorum && !isTenant();
    const needsSpace = cluster.alarms.some(({ alarm }) => alarm === 'NOSPACE') || all.some(({ name, state: kind }) => kind === 'bad' && SPACE.includes(name));
    const repairs = mayRepair ? remedies(cluster, needsSpace) : [];
    renew(this.problems, 'Problems', repairs, alarmsView(cluster), problemsView(cluster.findings), mayRepair && needsSpace ? spaceAdvice() : '');
    this.conditions.hidden = all.length === 0;
    renew(this.conditions, 'Conditions', [], checkedView(all));
    renew(this.actions, 'Maintenance', actions(cluster, members, hasQuorum), hasQuorum && leader.id !== cluster.member_id ? this.transferAdvice(leader) : '');
    this.members.body.replaceChildren(
      ...members.map((member) => this.members.label(this.row(member, cluster))),
    );
  }

  /** Says where to transfer the leadership, which only the leader can do. */
  transferAdvice(leader) {
    const command = h('code', {}, 'kvctl move-leader NAME');
    return h('p', { class: 'muted lead' }, 'To transfer the leadership, open the web UI of the leader, ', this.memberLink(leader), ', or run ', command, ', which works through this port too.');
  }

  row(member, cluster) {
    const known = answers(member);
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
      h('td', {}, known ? h('div', {}, store(member)) : '–'),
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
    // Checks that have passed must not stay green while the next answer is overdue.
    const overdue = setTimeout(() => {
      if (!this.hasFailedCheck) this.checks.replaceChildren(h('li', {}, state(false), ' the checks are taking unusually long'));
    }, INTERVAL_MS);
    try {
      const { status, text } = await api.probe('readyz?verbose', signal);
      this.hasFailedCheck = status !== 200;
      const lines = text.split('\n').filter((line) => /^\[[+-]\]/.test(line));
      this.checks.replaceChildren(
        ...lines.map((line) => {
          const good = line.startsWith('[+]');
          const [, name, words] = /^\[.\](\S+) ?(.*)$/.exec(line) ?? [null, line, ''];
          const text = CHECKS[name]?.[good ? 0 : 1] ?? `${name}: ${good ? 'passed' : 'failed'}`;
          return h('li', {}, state(good), ' ', text, good ? '' : `: ${words}`);
        }),
      );
    } catch (error) {
      if (!api.isAborted(error)) this.checks.replaceChildren(h('li', {}, state(false), ' ', api.explain(error)));
      this.hasFailedCheck = true;
    } finally {
      clearTimeout(overdue);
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
      this.autopilot.hidden = !status.phase || !status.enabled;
      if (!this.autopilot.hidden) showAutopilot(this.autopilot, status);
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
    try {
      await api.write('v3/kv/compaction', { revision: header.revision, physical: true }, 0);
    } catch (error) {
      if (!error.compacted) throw error;
      return 'There is nothing to compact: no key has changed since the last compaction.';
    }
  });
}

/** Defragments the members that answer, the leader last. */
function defragmentation() {
  const text = 'Reclaims unused disk space, one member at a time. A member responds more slowly while it is being defragmented.';
  return action('Defragment', text, async (showStep) => {
    const { members, leader_id: leader } = await api.getJson('v1/members');
    const inOrder = members.filter(answers).toSorted((a, b) => (a.id === leader) - (b.id === leader));
    for (const [i, { id, name }] of inOrder.entries()) {
      showStep(`${name || id}, ${i + 1} of ${inOrder.length}`);
      await api.write(`v1/defragment?member=${id}`, {}, 0);
    }
    const skipped = members.filter((member) => !answers(member)).map(({ id, name }) => name || id);
    if (skipped.length) return `Defragmented ${inOrder.length} of ${members.length} members. Skipped ${skipped.join(', ')}, which did not respond.`;
  });
}

function alarmsView({ alarms, members }) {
  const lines = alarms.map(({ member_id: id, alarm }) => {
    const name = members.find((member) => member.id === id)?.name || id;
    return h('li', {}, h('strong', {}, alarm), ` raised by ${name}.`);
  });
  return h('ul', { class: 'plain', role: 'alert' }, lines);
}

function spaceAdvice() {
  return h('p', { class: 'lead' }, 'To free space on this page, delete what you do not need in ', h('a', { href: '#/keys' }, 'Keys'), ', then use the buttons Compact and Defragment below.');
}

/** Offers what frees space and ends an alarm, in the order of the steps. */
function remedies({ alarms }, needsSpace) {
  const disarm = action('Disarm alarms', 'The cluster will accept writes again. Fix the cause of the alarm first.', async () => {
    for (const { member_id: id, alarm } of alarms) {
      await api.write('v3/maintenance/alarm', { action: 'DEACTIVATE', memberID: decimal(id), alarm });
    }
  });
  return [...(needsSpace ? [compaction(), defragmentation()] : []), ...(alarms.length ? [disarm] : [])];
}

/** Offers what an operator does now and then. */
function actions({ leader_id: leader, member_id: here }, members, hasQuorum) {
  const buttons = [
    // A compaction needs a quorum, and a defragmentation would slow the members that are left.
    ...(hasQuorum ? [compaction(), defragmentation()] : []),
    Object.assign(action('Download a snapshot', null, download), { title: 'A file for `kvutl snapshot restore`' }),
  ];
  // Only the leader can hand over.
  if (leader !== here || !hasQuorum) return buttons;
  const heirs = members.filter((member) => member.role === 'follower' && member.healthy);
  const transfers = heirs.map((heir) =>
    action(`Make ${heir.name} the leader`, 'Requests will pause briefly.', async () => {
      await api.write('v3/maintenance/transfer-leadership', { targetID: decimal(heir.id) });
    }),
  );
  return [...buttons, ...transfers];
}

/** Saves the file that `kvctl snapshot save` writes. */
async function download() {
  const url = URL.createObjectURL(await api.getFile('v1/snapshot'));
  h('a', { href: url, download: 'snapshot.db' }).click();
  // The browser has the file by then.
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

/** Returns an ID as the gateway takes it. */
function decimal(id) {
  return BigInt(`0x${id}`).toString();
}

/**
 * Returns a button that asks `question`, if there is one, and then calls `run(showStep)`. That resolves to a text
 * if it has done less than the label says.
 */
function action(label, question, run) {
  const start = async () => {
    if (question && !(await confirm(label, h('p', {}, question), label, 'primary'))) return;
    if (!running.has(label)) await perform(label, run);
  };
  return button(question ? `${label}…` : label, start, { 'data-action': label, disabled: running.has(label) });
}

async function perform(label, run) {
  const notice = lastingToast();
  const stopAsking = askBeforeLeaving();
  const updateButtons = () => document.querySelectorAll('[data-action]').forEach((one) => (one.disabled = running.has(one.dataset.action)));
  let title = label;
  const showStep = (step) => {
    if (step) title = `${label} (${step})`;
    notice.show('info', [`${title} is running…`, h('progress', { 'aria-label': label })]);
  };
  running.add(label);
  updateButtons();
  showStep();
  try {
    const shortfall = await run(showStep);
    if (shortfall) notice.show('info done', shortfall, []);
    else {
      notice.element.remove();
      toast(`${label}: done.`, 'good');
    }
  } catch (error) {
    notice.show('error done', `${title}: ${api.explain(error)}`, []);
  }
  running.delete(label);
  updateButtons();
  stopAsking();
}

function margin(spare, voters) {
  if (spare < 0) return 'lost: writes and linearizable reads fail';
  if (voters === 1) return 'single member, no redundancy';
  if (spare === 0) return 'cannot tolerate a failure';
  return `tolerates ${plural(spare, 'failure')}`;
}

function health(member) {
  const joining = member.received_percent;
  if (joining !== undefined) {
    const label = `receiving the store: ${joining} %`;
    return [h('progress', { max: 100, value: joining, 'aria-label': label }), ` ${label}`];
  }
  // Every member reports all alarms, and its problems have its own.
  const failed = (member.conditions ?? []).filter(({ name, state: kind }) => kind === 'bad' && name !== 'alarms');
  if (member.healthy && failed.length === 0) return [state(true), ' healthy'];
  const text = !answers(member) && member.name ? downSince(member) : member.problems.join('; ').replaceAll('etcdserver: ', '') || conditionNames(failed);
  return [state(false), ' ', h('span', { class: 'bad' }, text)];
}

function store(member) {
  const quota = member.db_size_quota;
  const inUse = h('div', { class: 'muted small' }, `${size(member.db_size_in_use)} in use`);
  if (!(quota > 0)) return [size(member.db_size), inUse];
  const part = member.db_size / quota;
  const label = `${(part * 100).toFixed(part < 0.1 ? 1 : 0)} % of the quota`;
  const bar = h('meter', { min: 0, max: 1, high: 0.8, optimum: 0, value: part, title: label, 'aria-label': label });
  return [bar, ` ${size(member.db_size)} of ${size(quota)}`, inUse];
}

/** Fills the panel of the continuous backup: its age, what can be restored, and the last verification. */
function showBackup(panel, { to, newest, age_seconds: age, is_complete: whole, restorable_since: since, gaps = [], problem, proof, failure }) {
  const when = (seconds) => new Date(seconds * 1_000).toLocaleString();
  const lag = whole ? 'complete' : `${duration(age)} behind`;
  const rows = [
    ['Destination', to, ''],
    ['Newest', newest ? `revision ${newest.revision}, ${lag}` : 'nothing yet', ''],
    ['Restorable', since ? `since ${when(since)}` : `nothing: ${problem ?? 'not checked yet'}`, problem ? 'bad' : ''],
    ...gaps.map((gap) => ['Gap', `${when(gap.from)} to ${when(gap.until)}`, 'bad']),
    ['Verification', proof ? `${when(proof.time)}: ${proof.ok ? 'passed' : proof.error}` : 'none yet', proof?.ok === false ? 'bad' : ''],
  ];
  if (failure) rows.push(['Failure', `cannot ${failure.action}: ${failure.error}`, 'bad']);
  showFacts(panel, 'Backup', rows);
}

/** Fills a panel with rows of [name, value, class]. */
function showFacts(panel, title, rows) {
  const facts = rows.map(([name, value, kind]) => [h('dt', {}, name), h('dd', { class: kind }, value)]);
  panel.replaceChildren(h('h2', {}, title), h('dl', { class: 'facts' }, facts));
}

/** Fills autopilot's panel: wanted members, the next action with its reason, and past actions. */
function showAutopilot(panel, status) {
  const rows = [['State', status.phase]];
  if (status.reason) rows.push(['Reason', status.reason]);
  if (status.desired_replicas !== null && status.desired_replicas !== undefined) {
    const source = status.desired_source ? ` by ${status.desired_source}` : '';
    rows.push(['Desired size', `${plural(status.desired_replicas, 'member')}${source}`]);
  }
  if (status.desired_error) rows.push(['Error', status.desired_error]);
  rows.push(['Next', status.next ? deed(status.next) : 'nothing to do']);
  const list = (name, entries) => {
    if (entries?.length) rows.push([name, h('ul', { class: 'plain' }, entries.map((entry) => h('li', {}, entry)))]);
  };
  list('Waiting', status.held?.map(({ member, reason }) => `${member}: ${reason}`));
  list('Done', status.actions?.slice(0, 5).map(done));
  showFacts(panel, 'Autopilot', rows);
}

function deed({ action, member, reason }) {
  return `${action} ${member}${reason ? `: ${reason}` : ''}`;
}

function done(action) {
  const failed = action.error ? `, failed: ${action.error}` : '';
  return `${duration((action.age_ms ?? 0) / 1_000)} ago: ${deed(action)}${failed}`;
}
