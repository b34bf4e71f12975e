// The status page: which view is shown, and what is asked for meanwhile.

import { again, at, checkAccess, every, remembered, showUser, turn } from './ask.js';
import { show } from './detail.js';
import { lookAtFaults } from './faults.js';
import { endWatch, list, lookAtLeases, lookAtPrefixes, showUsage } from './keys.js';
import { refreshEvents, refreshFindings } from './overview.js';
import { lookAtHistory, lookAtLoad, lookAtMembers, lookAtMemory } from './status.js';
import { bytesOf } from './values.js';

const VIEWS = ['status', 'keys', 'leases'];

/** Somebody may have typed it. */
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function route(typed = '') {
  const [name, ...rest] = location.hash.slice(2).split('/');
  const view = VIEWS.includes(name) ? name : 'status';
  for (const one of VIEWS) at(one).hidden = one !== view;
  for (const link of document.querySelectorAll('nav a')) {
    if (link.hash === `#/${view}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  if (view === 'keys') {
    at('prefix').value = decoded(rest.join('/')) || typed;
    if (sessionStorage.getItem('token')) history.replaceState(null, '', '#/keys');
    list();
  } else endWatch();
  turn();
}

at('place').addEventListener('submit', (event) => {
  event.preventDefault();
  sessionStorage.setItem('member', at('url').value.replace(/\/+$/, ''));
  location.reload();
});

addEventListener('hashchange', () => route());
addEventListener('resize', () => {
  if (!at('keys').hidden) showUsage();
});
document.addEventListener('visibilitychange', turn);
addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.ctrlKey || event.metaKey || event.target.closest('input, select')) return;
  event.preventDefault();
  if (at('keys').hidden) {
    // A hashchange event would come too late, because a hidden input takes no focus.
    history.pushState(null, '', '#/keys');
    route();
  }
  at('prefix').focus();
});

// Who is asked last is asked when it is known where.
await lookAtFaults();
every(500, null, lookAtFaults);
every(5000, null, lookAtMembers);
every(5000, null, checkAccess);
every(5000, 'status', refreshEvents);
every(10000, 'status', refreshFindings);
every(10000, 'status', lookAtHistory);
every(5000, 'status', lookAtLoad);
every(30000, 'status', lookAtMemory);
every(5000, 'keys', lookAtPrefixes);
every(10000, 'leases', lookAtLeases);
showUser();
const before = performance.getEntriesByType('navigation')[0]?.type === 'reload' ? remembered() : {};
route(before.prefix);
if (before.key && !at('keys').hidden) show(bytesOf(before.key), BigInt(before.revision));
setInterval(turn, 500);
