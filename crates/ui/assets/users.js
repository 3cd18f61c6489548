// Users, roles and their permissions, for administrators.

import * as api from './api.js';
import { equal, prefixRange, toBase64, unescape } from './bytes.js';
import { button, confirm, field, h, openDialog, problemBox, table, toast } from './dom.js';
import { KIND_NAMES, describe, toPermission } from './permissions.js';
import { session } from './session.js';

export const title = 'Users';

const PASSWORDLESS =
  'A user who was created without a password can log in only with a certificate. To give such a user a password, delete the user and add it again.';

export function show(root, _parameters, signal) {
  const view = new UsersView(root, signal);
  view.load();
  return { shortcuts: { r: () => view.load(), n: () => view.addUser() } };
}

class UsersView {
  constructor(root, signal) {
    this.signal = signal;
    this.problem = problemBox();
    this.state = h('p', { class: 'lead' });
    this.users = table('Users', [{ label: 'User' }, { label: 'Roles' }, { label: '', class: 'end' }]);
    this.roles = table('Roles', [{ label: 'Role' }, { label: 'Permissions' }, { label: '', class: 'end' }]);
    const panel = (name, add, { element }) =>
      h('section', { class: 'panel', 'aria-label': name }, h('div', { class: 'panel-head' }, h('h2', {}, name), add), element);
    this.body = h(
      'div',
      { class: 'stack', hidden: true },
      this.state,
      panel('Users', button('New user…', () => this.addUser(), { title: 'New user (n)' }), this.users),
      panel('Roles', button('New role…', () => this.addRole()), this.roles),
    );
    root.append(h('h1', { class: 'visually-hidden' }, 'Users'), this.problem.element, this.body);
  }

  async load() {
    const ask = (path, body) => api.call(`auth/${path}`, body, this.signal);
    try {
      const [status, users, roles] = await Promise.all([ask('status'), ask('user/list'), ask('role/list')]);
      const names = users.users ?? [];
      this.names = roles.roles ?? [];
      const held = await Promise.all(names.map((name) => ask('user/get', { name })));
      const given = await Promise.all(this.names.map((role) => ask('role/get', { role })));
      const focused = document.activeElement.ariaLabel;
      this.showState(status.enabled === true);
      this.users.body.replaceChildren(
        ...names.map((name, i) => this.users.label(this.user(name, held[i].roles ?? []))),
      );
      this.roles.body.replaceChildren(
        ...this.names.map((name, i) => this.roles.label(this.role(name, given[i].perm ?? []))),
      );
      this.users.element.hidden = names.length === 0;
      this.roles.element.hidden = this.names.length === 0;
      this.problem.show('');
      this.body.hidden = false;
      // The rows are new, and a user of the keyboard should not have to start at the top.
      if (focused) this.body.querySelector(`[aria-label="${CSS.escape(focused)}"]`)?.focus();
    } catch (error) {
      if (api.isAborted(error)) return;
      this.body.hidden = true;
      this.problem.show(api.explain(error));
    }
  }

  showState(isOn) {
    this.isOn = isOn;
    const text = isOn
      ? 'Authentication is on: every request requires credentials. '
      : 'Authentication is off: anyone who can reach the cluster has full access. ';
    const change = isOn
      ? ['Turn authentication off', 'Anyone who reaches the cluster may then read, change and delete everything, without a password. Users and roles are kept.', 'auth/disable']
      : ['Turn authentication on', 'Every request will require credentials. The root user must exist and have the root role.', 'auth/enable'];
    const [label, warning, path] = change;
    const act = async () => {
      if (await confirm(label, h('p', {}, warning), label, isOn ? 'danger' : 'primary')) this.change(path, {}, label);
    };
    this.state.replaceChildren(text, button(`${label}…`, act));
  }

  /** Makes a change, and shows the result. */
  async change(path, body, what) {
    try {
      await api.write(`v3/${path}`, body);
      toast(`${what}: done.`, 'good');
    } catch (error) {
      toast(api.explain(error), 'error');
    }
    await this.load();
  }

  user(name, roles) {
    const revoke = async (role) => {
      const warning = 'This is your own user. You will lose full access, and only another user with the role root can give it back.';
      if (role === 'root' && name === session.user && !(await confirm('Revoke your own root role', h('p', {}, warning), 'Revoke'))) return;
      await this.change('auth/user/revoke', { name, role }, `Role ${role} revoked from ${name}`);
    };
    const tags = roles.map((role) => removable(role, `Revoke the role ${role} from ${name}`, () => revoke(role)));
    return h(
      'tr',
      {},
      h('th', { scope: 'row' }, name),
      h('td', {}, h('div', { class: 'tags' }, tags, this.roleChoice(name, roles))),
      h(
        'td',
        { class: 'end' },
        button('Password…', () => this.newPassword(name), { 'aria-label': `New password for ${name}` }),
        ' ',
        this.deletion(`user ${name}`, 'auth/user/delete', { name }, name === session.user ? ' It is your own user, so you will be signed out.' : ''),
      ),
    );
  }

  /** Returns a list of the roles that a user lacks, and a button. Choosing grants nothing, because any key press can choose. */
  roleChoice(user, roles) {
    // The role root need not exist to be granted.
    const free = [...new Set([...this.names, 'root'])].filter((role) => !roles.includes(role));
    const list = h('select', { 'aria-label': `Grant ${user} a role` }, h('option', { value: '' }, 'Grant a role…'), free.map((value) => h('option', { value }, value)));
    const grant = button('Grant', async () => {
      const role = list.value;
      const warning = `${user} will be able to read, change and delete every key, user and member.`;
      if (role === 'root' && !(await confirm('Grant the role root', h('p', {}, warning), 'Grant'))) return;
      list.focus();
      await this.change('auth/user/grant', { user, role }, `Role ${role} granted to ${user}`);
    }, { hidden: true, 'aria-label': `Grant ${user} the chosen role` });
    list.addEventListener('change', () => (grant.hidden = list.value === ''));
    return [list, grant];
  }

  role(name, permissions) {
    const tags = permissions.map((raw) => {
      const one = toPermission(raw);
      const text = `${KIND_NAMES[one.kind]} ${describe(one).text}`;
      const body = { role: name, key: raw.key, range_end: raw.range_end };
      return removable(text, `Revoke the permission to ${text} from ${name}`, () =>
        this.change('auth/role/revoke', body, 'Permission revoked'),
      );
    });
    return h(
      'tr',
      {},
      h('th', { scope: 'row' }, name),
      h('td', {}, h('div', { class: 'tags' }, name === 'root' ? 'full access' : tags)),
      h(
        'td',
        { class: 'end' },
        name === 'root' ? null : button('Permission…', () => this.grant(name), { 'aria-label': `New permission for ${name}` }),
        ' ',
        this.deletion(`role ${name}`, 'auth/role/delete', { role: name }),
      ),
    );
  }

  deletion(what, path, body, warning = '') {
    const ask = async () => {
      if (await confirm(`Delete ${what}`, h('p', {}, `Delete the ${what}?${warning}`), 'Delete')) this.change(path, body, `Delete ${what}`);
    };
    return button('Delete…', ask, { class: 'danger', 'aria-label': `Delete ${what}` });
  }

  addUser() {
    const name = h('input', { name: 'name', required: true, autocomplete: 'off', spellcheck: false });
    const { password, fields } = passwordFields();
    this.form('New user', 'Add', [field('Name', name), fields], () =>
      api.write('v3/auth/user/add', { name: name.value, password: password.value }),
    );
  }

  newPassword(name) {
    const hint = this.isOn ? undefined : `The password cannot be tested while authentication is off. ${PASSWORDLESS}`;
    const { password, fields } = passwordFields(hint);
    this.form(`New password for ${name}`, 'Change', fields, async () => {
      const login = { name, password: password.value };
      await api.write('v3/auth/user/changepw', login);
      if (this.isOn) await verifyPassword(login);
    });
  }

  addRole() {
    const name = h('input', { name: 'name', required: true, autocomplete: 'off', spellcheck: false });
    this.form('New role', 'Add', [field('Name', name)], () => api.write('v3/auth/role/add', { name: name.value }));
  }

  grant(role) {
    const options = (all) => all.map(([value, text]) => h('option', { value }, text));
    const kind = h('select', { name: 'kind' }, options(Object.entries(KIND_NAMES)));
    const scope = h('select', { name: 'scope' }, options([['prefix', 'all keys that begin with'], ['key', 'the key']]));
    const key = h('input', { name: 'key', class: 'mono', autocomplete: 'off', spellcheck: false });
    this.form(`New permission for ${role}`, 'Grant', [field('Access', kind), field('Range', scope), field('Name', key, 'Leave empty to match every key.')], async () => {
      const bytes = unescape(key.value);
      if (scope.value === 'key' && bytes.length === 0) throw new Error('The key must not be empty.');
      const range = scope.value === 'key' ? { key: bytes, end: new Uint8Array(0) } : prefixRange(bytes);
      const perm = { permType: kind.value, key: toBase64(range.key), range_end: toBase64(range.end) };
      return (await agreesToGrant(role, perm, bytes.length === 0)) && api.write('v3/auth/role/grant', { name: role, perm });
    });
  }

  /** Shows a form until `work` succeeds or the user leaves it. If `work` resolves to false, the form stays. */
  async form(heading, label, fields, work) {
    if (this.body.hidden) return;
    const dialog = openDialog(heading, { class: 'narrow' });
    const problem = problemBox();
    const submit = h('button', { type: 'submit', class: 'primary' }, label);
    const onsubmit = async (event) => {
      event.preventDefault();
      submit.disabled = true;
      try {
        if ((await work()) !== false) return dialog.close(true);
      } catch (error) {
        problem.show(api.explain(error));
        if (error.isUnsure) this.load();
      }
      submit.disabled = false;
      if (!dialog.element.contains(document.activeElement)) submit.focus();
    };
    const actions = h('div', { class: 'actions' }, button('Cancel', () => dialog.close()), submit);
    dialog.content.append(h('form', { onsubmit }, fields, problem.element, actions));
    dialog.content.querySelector('input, select').focus();
    if (await dialog.closed) this.load();
  }
}

/** Returns the input for a new password, and the fields that contain it. It can be shown, because a typo locks the user out. */
function passwordFields(hint) {
  const password = h('input', { name: 'password', type: 'password', required: true, autocomplete: 'new-password', spellcheck: false });
  const shown = h('input', { type: 'checkbox', name: 'shown', onchange: () => (password.type = shown.checked ? 'text' : 'password') });
  return { password, fields: [field('Password', password, hint), h('label', { class: 'choice' }, shown, 'Show the password')] };
}

/** Asks first if a permission covers every key, or if it takes access away by replacing one for the same range. */
async function agreesToGrant(role, perm, isForAllKeys) {
  const wanted = toPermission(perm);
  const { perm: held = [] } = await api.call('auth/role/get', { role });
  const old = held.map(toPermission).find(({ key, end }) => equal(key, wanted.key) && equal(end, wanted.end));
  const warnings = isForAllKeys ? [`The name is empty, so this permission covers every key: ${role} may ${KIND_NAMES[wanted.kind]} all keys.`] : [];
  if (old && old.kind !== wanted.kind && wanted.kind !== 'READWRITE') {
    const lost = wanted.kind === 'READ' ? 'write' : 'read';
    warnings.push(`This replaces the permission to ${KIND_NAMES[old.kind]} ${describe(old).text}, so ${role} loses that ${lost} access.`);
  }
  return warnings.length === 0 || confirm('Grant this permission?', warnings.map((text) => h('p', {}, text)), 'Grant');
}

/** Tries a new password. Like etcd, the member accepts and ignores one for a user who cannot have a password. */
async function verifyPassword(login) {
  try {
    await api.call('auth/authenticate', login);
  } catch (error) {
    if (/authentication failed/.test(error.message)) throw new Error(`The password had no effect. ${PASSWORDLESS}`, { cause: error });
    toast(`The password was sent, but could not be tested. ${api.explain(error)}`, 'error');
  }
}

/** Returns a tag with a button that takes it away. */
function removable(text, label, act) {
  return h('span', { class: 'tag' }, text, ' ', button('×', act, { class: 'quiet icon', 'aria-label': label, title: label }));
}
