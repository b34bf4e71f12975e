// The buttons of `kelson dev`, which kill, pause and cut off its members, and what became of the writes meanwhile.

import { at, complain, control, here, lookFrom } from './ask.js';
import { make } from './plots.js';

/** The members as `kelson dev` knows them, by name; empty for members of any other kind. */
export let states = new Map();
/** Those that are cut off, whoever did it. */
let apart = new Set();
let changed = () => {};
/** Calls `told` when there is something new. */
export function whenFaultsChange(told) {
  changed = told;
}

async function ask(path, body) {
  const answer = await fetch(control + path, body === undefined ? {} : { method: 'POST', body: JSON.stringify(body) });
  const said = await answer.json();
  if (!answer.ok) throw new Error(said.error);
  return said;
}

/** All but the largest group of members that reach each other, by way of others too; of several as large, one that was not apart stays. */
function findApart(members) {
  const cut = new Map(members.map((one) => [one.member, one.cut ?? []]));
  const isOpen = (one, other) => !cut.get(one).includes(other) && !cut.get(other).includes(one);
  const groups = [];
  for (const first of cut.keys()) {
    if (groups.some((group) => group.includes(first))) continue;
    const group = [first];
    // It grows meanwhile.
    for (const one of group) group.push(...[...cut.keys()].filter((other) => !group.includes(other) && isOpen(one, other)));
    groups.push(group);
  }
  const wasWhole = (group) => group.some((member) => !apart.has(member));
  groups.sort((one, other) => other.length - one.length || wasWhole(other) - wasWhole(one));
  return new Set(groups.slice(1).flat());
}

/** The buttons for client faults. A lasting fault has a test for being active and a request that undoes it. */
const clientFaults = [
  { text: 'Lose a response', inject: ['/lose-responses', 1], undo: ['/lose-responses', 0], isActive: (state) => state.responses_to_lose > 0 },
  { text: 'Compact watches', inject: ['/compact-watches', null] },
  { text: 'Expire leases', inject: ['/expire-leases', null] },
  { text: 'Expire tokens', inject: ['/expire-tokens', null] },
  { text: 'Change leader', inject: ['/change-leader', null] },
  { text: 'Slow disk', inject: ['/slow-disk', { seconds: 0.2 }], undo: ['/slow-disk', { seconds: 0 }],
    isActive: ({ members }) => members.some((member) => member.slow_disk_seconds > 0) },
  { text: 'Slow responses', inject: ['/slow-responses', { seconds: 0.2 }], undo: ['/slow-responses', { seconds: 0 }],
    isActive: ({ members }) => members.some((member) => member.slow_responses_seconds > 0) },
  { text: 'Full disk', inject: ['/fill-disk', null], undo: ['/free-disk', null], isActive: ({ members }) => members.some((member) => member.disk_full) },
].map(({ text, inject, undo, isActive }) => {
  const button = faultButton(text, () => ask(...(button.getAttribute('aria-pressed') === 'true' ? undo : inject)));
  return { button, isActive };
});

/** A page that is opened while all members are down has no cards. */
const restartAll = faultButton('Restart all members', () => ask('/restart', [...states.values()].map(({ member }) => member)));
restartAll.hidden = true;
at('members').after(restartAll);

function showClientFaults(state) {
  at('client-faults').hidden = state.members.length === 0;
  for (const { button, isActive } of clientFaults) {
    if (!button.isConnected) at('client-buttons').append(button);
    if (isActive) button.setAttribute('aria-pressed', String(isActive(state)));
  }
}

let shown = '';
export async function lookAtFaults() {
  if (!control) return;
  let said;
  try {
    said = await ask('/state');
  } catch {
    // The page was opened on another machine, or they all have ended, which the members' part says.
    said = { members: [] };
  }
  const { members, writes } = said;
  showClientFaults(said);
  // This page may have come from nobody who has keys, or from one that is no more.
  if (!here() && location.origin === control) lookFrom((members.find(({ state }) => state === 'running') ?? members[0])?.endpoint ?? '');
  restartAll.hidden = !members.length || members.some(({ state }) => state !== 'down');
  at('writes').hidden = !writes;
  for (const [name, number] of Object.entries(writes ?? {})) at(name).textContent = number.toLocaleString('en');
  at('lost').className = writes?.lost ? 'bad' : '';
  apart = findApart(members);
  const next = JSON.stringify([members, [...apart]]);
  if (next === shown) return;
  shown = next;
  const unreached = ({ cut = [] }) => members.filter(({ member }) => cut.includes(member) && !apart.has(member)).map(({ name }) => name);
  states = new Map(members.map((one) => [one.name, { ...one, isApart: apart.has(one.member), unreached: unreached(one) }]));
  changed();
}

/** Everybody else stays together. */
function divide() {
  const others = [...states.values()].filter(({ member }) => !apart.has(member)).map(({ member }) => member);
  return apart.size === 0 ? ask('/heal', null) : ask('/partition', [others, ...[...apart].map((member) => [member])]);
}

/** What can be done to a member, by what state it is in. */
function choices({ member, state, isApart }) {
  if (state === 'starting') return { Kill: () => ask('/kill', member) };
  if (state === 'down') {
    // More than half must run for one to answer, so that those that are down may have to start together.
    const down = [...states.values()].filter((other) => other.state === 'down').map((other) => other.member);
    const serving = [...states.values()].filter((other) => ['running', 'starting'].includes(other.state));
    return { Restart: () => ask('/restart', (serving.length + 1) * 2 <= states.size ? down : member) };
  }
  return {
    Kill: () => ask('/kill', member),
    ...(state === 'paused' ? { Resume: () => ask('/resume', member) } : { Pause: () => ask('/pause', member) }),
    ...(states.size > 1 && {
      [isApart ? 'Reconnect' : 'Isolate']: () => {
        if (!apart.delete(member)) apart.add(member);
        return divide();
      },
    }),
  };
}

/** Shows a member's buttons in `place`; none where `kelson dev` does not run it. They are relabelled, so that they keep the focus. */
export function buttonsIn(place, name) {
  const offered = () => (states.has(name) ? choices(states.get(name)) : {});
  const texts = Object.keys(offered());
  while (place.children.length > texts.length) place.lastChild.remove();
  while (place.children.length < texts.length) {
    place.append(faultButton('', async (text) => {
      // The request depends on the other members, which may have changed since the last poll.
      await lookAtFaults();
      await offered()[text]?.();
    }));
  }
  texts.forEach((text, index) => {
    if (place.children[index].textContent !== text) place.children[index].textContent = text;
  });
  place.hidden = !texts.length;
}

function faultButton(text, act) {
  return make('button', { type: 'button', onclick: async ({ target }) => {
    try {
      await act(target.textContent);
      complain(null);
    } catch (error) {
      complain(error);
    }
    await lookAtFaults();
  } }, text);
}
