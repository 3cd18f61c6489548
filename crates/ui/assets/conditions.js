// Shows the findings of the cluster and the members' health conditions. The member judges both.

import { duration, h, plural } from './dom.js';
import { manualLink } from './runbooks.js';

/** Shows health by shape, word and colour. */
export function state(good) {
  return h('span', { class: `state ${good ? 'good' : 'bad'}`, role: 'img', 'aria-label': good ? 'good' : 'failed' }, good ? '●' : '▲');
}

export function answers(member) {
  return member.version !== undefined;
}

/** Returns the members that vote, those of them that answer, and how many more may fail. */
export function quorum(members) {
  const voters = members.filter((member) => member.role !== 'learner' && !member.lacks_vote);
  const answering = voters.filter(answers);
  return { voters, answering, spare: answering.length - (Math.floor(voters.length / 2) + 1) };
}

/** Returns the health conditions of all members, the bad ones first. Equal ones are merged, with their members. */
export function conditions(members) {
  const merged = new Map();
  for (const member of members) {
    for (const condition of member.conditions ?? []) {
      const key = [condition.name, condition.state, condition.cause].join();
      if (!merged.has(key)) merged.set(key, { ...condition, members: new Set() });
      merged.get(key).members.add(member.name || member.id);
    }
  }
  const rank = ({ state: kind }) => ['bad', 'unknown', 'good'].indexOf(kind);
  return [...merged.values()].toSorted((a, b) => rank(a) - rank(b));
}

/** Says since when a member has not answered the one that serves the page. */
export function downSince({ silent_seconds: seconds }) {
  if (seconds === undefined) return 'unreachable since this member started';
  const time = new Date(Date.now() - seconds * 1_000).toLocaleTimeString('en-GB', { hour: '2-digit', minute: '2-digit' });
  return `down since ${time} (${duration(seconds)})`;
}

/** Lists problems. The commands of a remedy stand out. */
export function problemsView(found) {
  const items = found.map(({ problem, cause: headline = problem, symptoms = [], remedy, runbook }) => {
    return h(
      'li',
      {},
      h('div', {}, state(false), ' ', h('strong', {}, headline)),
      symptoms.map((detail) => h('p', { class: 'symptom' }, detail)),
      h('p', {}, remedy.split('`').map((part, i) => (i % 2 ? h('code', {}, part) : part))),
      runbook ? h('p', {}, manualLink('Runbook', runbook)) : null,
    );
  });
  return h('ul', { class: 'plain problems' }, items);
}

export function conditionNames(some) {
  return [...new Set(some.map(({ name }) => name.replaceAll('_', ' ')))].join(', ');
}

/** Counts the checks that passed. Their names stay folded, because a name such as "damage" reads like a finding. */
function passedView(good) {
  const checks = new Set(good.map(({ name }) => name)).size;
  return h(
    'details',
    {},
    h('summary', {}, state(true), ` ${plural(checks, 'check')} passed`),
    h('p', { class: 'muted' }, `These checks found no problem: ${conditionNames(good)}.`),
  );
}

/** Lists the conditions that are good or unknown. */
export function checkedView(all) {
  const good = all.filter(({ name }) => all.every((other) => other.name !== name || other.state === 'good'));
  const noted = all.filter(({ state: kind, cause }) => kind === 'good' && cause);
  const unknown = all.filter(({ state: kind }) => kind === 'unknown');
  const causes = unknown.map((one) => `${conditionNames([one])} of ${[...one.members].join(', ')}: ${one.cause}`);
  return h(
    'ul',
    { class: 'plain' },
    good.length ? h('li', {}, passedView(good)) : null,
    noted.map(({ cause }) => h('li', { class: 'muted' }, state(true), ` ${cause}`)),
    unknown.length ? h('li', { class: 'muted', title: causes.join('\n') }, `? Not known yet: ${conditionNames(unknown)}`) : null,
  );
}
