// Asks members for what etcd's clients ask them for, by the JSON gateway, and for their pages: again and again, as long as
// somebody looks.

const PATIENCE = 4000;
const PROBE_PATIENCE = 2000;
const LOGIN_PATIENCE = 15000;

export const at = (id) => document.getElementById(id);

/** Where `kelson dev` takes faults; empty for any other member. */
export const control = document.querySelector('meta[name=control]').content;

/** The member that is looked at; empty is the one that this page came from. Never taken from a link, for passwords go there. */
let home = sessionStorage.getItem('member') ?? '';
export const here = () => home;
export const isElsewhere = () => home !== '';
export function lookFrom(url) {
  home = url;
}

// ---- Asking. ----

export class Refusal extends Error {
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

export class NoLeader extends Refusal {
  constructor() {
    super('This member has no leader, so it cannot serve reads or logins. It may be cut off, or the cluster has lost its quorum. Open this page on another member.');
  }
}

/** A page or a call of a member. Whoever was logged in says so to members only. */
export async function fetched(url, options = {}) {
  const token = sessionStorage.getItem('token');
  const headers = token && /\/v3\/|\/debug\//.test(url) ? { authorization: token } : {};
  const signal = options.signal ?? AbortSignal.timeout(options.patience ?? PATIENCE);
  try {
    return await fetch(url, { ...options, headers, signal, cache: 'no-store' });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    const isHeldBack = error.name === 'TimeoutError' && url.startsWith(`${home}/`) && !url.endsWith('/metrics');
    if (isHeldBack && await isLeaderless()) throw new NoLeader();
    throw new Refusal(reasonOf(url, error, options.patience ?? PATIENCE));
  }
}

/** A member without a leader holds back reads, logins and even denials. Its metrics need neither a quorum nor a user. */
function isLeaderless() {
  const metrics = fetched(`${home}/metrics`, { patience: PROBE_PATIENCE }).then((response) => response.text());
  return metrics.then((text) => /^etcd_server_has_leader 0$/m.test(text), () => false);
}

/** Browsers do not say why a member was not reached; this names what it can be. */
function reasonOf(url, error, patience) {
  const address = new URL(url, location.href);
  if (error.name === 'TimeoutError') return `no response within ${patience / 1000} s`;
  if (location.protocol === 'https:' && address.protocol === 'http:') return 'an HTTPS page cannot connect to an http:// address';
  const certificate = address.protocol === 'https:' ? ', has an untrusted certificate, requires a client certificate,' : '';
  return `this browser cannot reach ${address.origin}: the member is down${certificate} or is on another network`;
}

/** One call by the JSON gateway, of the member that is looked at or of another. */
export async function ask(path, request = {}, options = {}) {
  const used = sessionStorage.getItem('token');
  const response = await fetched(`${options.member ?? home}/v3/${path}`, { ...options, method: 'POST', body: JSON.stringify(request) });
  const text = await response.text();
  if (response.ok && path === 'kv/range' && !request.count_only) noteAccess(request.range_end ? 'list' : 'key', request);
  if (response.ok) return JSON.parse(text);
  let answer = { message: text.trim() || response.statusText };
  try {
    answer = JSON.parse(text);
  } catch {
    // It is an error of HTTP, in plain text.
  }
  throw refusalOf(answer, used, response.status);
}

/** A page of the member that is looked at, as JSON. */
export async function page(path, options = {}) {
  const response = await fetched(`${home}${path}`, options);
  if (response.ok) return response.json();
  const text = (await response.text()).trim();
  // No login form opens here, because a certificate may have identified the user.
  throw new Refusal(response.status === 403 && text.includes('token') ? 'Log in to see this.' : text, response.status);
}

/** The error that an answer stands for; if it is for want of a user, and nobody has logged in meanwhile, one is asked for. */
export function refusalOf({ message, error, code }, used, status) {
  const text = message ?? error ?? 'unknown error';
  // Without a token, with one that has ended, and with one of a changed user.
  if (code === 16 || /user name is empty|invalid auth token|revision of auth store is old/.test(text)) {
    if (!used) offerLogin();
    else if (used === sessionStorage.getItem('token')) endSession('Your session has expired. Log in again.');
    return new Refusal('Log in to see this.', 16);
  }
  if (text.includes('permission denied')) return new Refusal('Your roles do not let you read this (permission denied).', 7);
  if (text.includes('no leader')) return new NoLeader();
  return new Refusal(text, status === 404 ? 404 : code);
}

export function complain(error) {
  at('trouble').textContent = error ? error.message : '';
  at('trouble').hidden = !error;
}

// ---- Again and again. ----

const repeated = [];

/** Does something while its view is looked at: at once when that begins, soon once more, for rates need two looks, and then at
 * its interval. */
export function every(interval, view, work) {
  repeated.push({ interval, view, work, last: -Infinity, times: 0, isBusy: false });
}

export async function turn() {
  if (document.hidden) return;
  const now = performance.now();
  const isDue = ({ interval, last, times }) => now - last >= (times === 1 ? Math.min(interval, 2000) : interval) - 50;
  const due = repeated.filter((one) => !one.isBusy && (!one.view || !at(one.view).hidden) && isDue(one));
  await Promise.all(due.map(async (one) => {
    Object.assign(one, { last: now, times: one.times + 1, isBusy: true });
    try {
      await one.work();
    } finally {
      one.isBusy = false;
    }
  }));
}

/** Asks for everything anew: it is looked at by somebody else, or at another member. */
export function again() {
  for (const one of repeated) Object.assign(one, { last: -Infinity, times: 0 });
  turn();
}

// ---- Users. ----

/** Discards all that this page holds, including its watches and the requests in flight. */
function reload() {
  document.body.hidden = true;
  location.reload();
}

/** Removes the session from the browser's storage and from the URL, and starts again with the login form. */
function endSession(reason) {
  sessionStorage.removeItem('token');
  sessionStorage.removeItem('user');
  sessionStorage.removeItem('view');
  sessionStorage.setItem('ended', reason);
  history.replaceState(null, '', location.pathname + location.hash.split('/', 2).join('/'));
  reload();
}

/** The prefix and the key that the user chose last. They survive a reload, but not the end of the session. */
export const remembered = () => JSON.parse(sessionStorage.getItem('view')) ?? {};

export function remember(choices) {
  if (!document.body.hidden) sessionStorage.setItem('view', JSON.stringify({ ...remembered(), ...choices }));
}

/** The keys that each part of the page has read last. */
const accessed = new Map();

export function noteAccess(part, { key, range_end: end }) {
  accessed.set(part, { key, range_end: end, count_only: true, serializable: true });
}

/** Ends the session if the user may no longer read those keys: a role was revoked, or authentication was enabled. */
export async function checkAccess() {
  const isDenied = (request) => ask('kv/range', request).then(() => false, ({ code }) => code === 7 || code === 16);
  const denied = await Promise.all([...accessed.values()].map(isDenied));
  if (denied.includes(true) && !document.body.hidden) endSession('Your permissions have changed. Log in again.');
}

function offerLogin() {
  if (!at('login').hidden) return;
  at('login').hidden = false;
  at('user').focus();
}

export function showUser() {
  at('who').hidden = !sessionStorage.getItem('token');
  at('who').textContent = `Log out ${sessionStorage.getItem('user') ?? ''}`;
  const reason = sessionStorage.getItem('ended');
  sessionStorage.removeItem('ended');
  if (!reason) return;
  at('refused').textContent = reason;
  offerLogin();
}

at('login').addEventListener('submit', async (event) => {
  event.preventDefault();
  try {
    const { token } = await ask('auth/authenticate', { name: at('user').value, password: at('password').value }, { patience: LOGIN_PATIENCE });
    sessionStorage.setItem('token', token);
    sessionStorage.setItem('user', at('user').value);
    // These keys were read before authentication was enabled.
    if (accessed.size) return reload();
    at('password').value = '';
    at('login').hidden = true;
    showUser();
    again();
    dispatchEvent(new HashChangeEvent('hashchange'));
  } catch (error) {
    at('refused').textContent = error.message.includes('authentication failed') ? 'Wrong user name or password.' : error.message;
    at('refused').className = 'trouble';
    at('password').focus();
    at('password').select();
  }
});

at('who').addEventListener('click', () => endSession('You have logged out.'));

// The back/forward cache would bring this page back after its session has ended in a later one.
addEventListener('pagehide', () => {
  document.body.hidden = true;
});
addEventListener('pageshow', ({ persisted }) => {
  if (persisted) reload();
});
