// The first view: members, what they did in the last hour, and who asks them for it.

import { again, ask, at, complain, fetched, here, isElsewhere, lookFrom, NoLeader, page } from './ask.js';
import { buttonsIn, states, whenFaultsChange } from './faults.js';
import { downSince } from './overview.js';
import { age, bytes, count, make, plotsIn, rowsIn, seconds, shorten } from './plots.js';

const SAMPLES_MAX = 360;
/** A member that is asked may be the one that hangs. */
const FIRST_PATIENCE = 1500;
/** The member waits for its peers' reports. */
const LOAD_TIMEOUT_MS = 10000;
const NO_LEADER = 'running, no leader';
const FROZEN = 'frozen by a migration';
/** An older report of a replica's lag is shown with its age. */
const REPLICA_SILENCE_SECONDS = 10;
const EXPIRY_NOTICE_SECONDS = 30 * 86400;

/** What the parts of the page found out last. */
const known = { members: [], leader: null, autopilot: null, history: null };

// ---- Members. ----

/** The list of members, of the one that is looked at, else of any other. */
async function listed() {
  const others = known.members.map(({ url }) => url).filter((url) => url !== undefined && url !== here());
  const running = [...states.values()].filter(({ state }) => state === 'running').map(({ endpoint }) => endpoint);
  let first = null;
  for (const member of new Set([here(), ...running, ...others])) {
    try {
      // Not by a round through the leader: the list is wanted most when there is none.
      const answer = await ask('cluster/member/list', { linearizable: false }, { member, patience: FIRST_PATIENCE });
      if (member !== here()) lookAt(member);
      return answer;
    } catch (error) {
      // Whoever refuses is there.
      if (error.code) throw error;
      first ??= error;
    }
  }
  throw first;
}

/** Shows the figures of another member. */
function lookAt(url) {
  lookFrom(url);
  known.history = null;
  again();
}

/** Polls overlap when a member hangs. The result of an older one must not replace a newer one. */
const polls = { started: 0, shown: 0 };
function isOutdated(poll) {
  polls.shown = Math.max(polls.shown, poll);
  return poll < polls.shown;
}

const leaderOf = (status) => (status?.leader && status.leader !== '0' ? status.leader : null);

/** The leader of the highest term, unless that member itself reports that it no longer leads. */
function findLeader(members) {
  const hasSteppedDown = (id) => members.some(({ ID, status }) => ID === id && status && leaderOf(status) !== id);
  const statuses = members.map(({ status }) => status).filter((status) => leaderOf(status) && !hasSteppedDown(status.leader));
  return leaderOf(statuses.toSorted((a, b) => Number(b.raftTerm ?? 0) - Number(a.raftTerm ?? 0))[0]);
}

/** A migration freezes a cluster with a CORRUPT alarm whose member ID starts with "kels". */
function isFreeze(error) {
  const id = /^memberID:(\d+)\s+alarm:CORRUPT/.exec(error.trim())?.[1];
  return id !== undefined && BigInt(id) >> 32n === 0x6b656c73n;
}

/** The alarms of a member that is cut off may have been cleared since. */
const statusErrors = () => [...new Set(known.members.filter(({ status }) => !known.leader || leaderOf(status)).flatMap(({ status }) => status?.errors ?? []))];

const servingMember = () => known.members.find(({ isHere }) => isHere);
const nameOfMember = (id) => known.members.find(({ ID }) => ID === id)?.name || BigInt(id).toString(16);

/** Replaces the texts in which a freeze passes for corruption. */
function withFreezeNamed(text) {
  return !hasAlarm('CORRUPT') && statusErrors().some(isFreeze) ? text.replace(/^.*CORRUPT.*$/m, FROZEN) : text;
}

/** The restriction that a migration has put on the cluster, or an empty text. */
function migrationState() {
  if (statusErrors().some(isFreeze)) return `, ${FROZEN}`;
  const heardAt = (member) => metricOf(member, 'kelson_replica_heard_timestamp_seconds');
  const [replica] = known.members.filter((member) => member.status?.header && metricOf(member, 'kelson_replica')).toSorted((a, b) => heardAt(b) - heardAt(a));
  if (!replica) return '';
  if (!heardAt(replica)) return ', read-only replica, lag unknown';
  const lag = Math.max(0, metricOf(replica, 'kelson_replica_source_revision') - Number(replica.status.header.revision ?? 0));
  const silence = Date.now() / 1000 - heardAt(replica);
  return `, read-only replica, ${lag.toLocaleString('en')} ${lag === 1 ? 'revision' : 'revisions'} behind${silence > REPLICA_SILENCE_SECONDS ? ` ${age(silence)} ago` : ''}`;
}

/** Active alarms as [alarm, member name]. They come from Status, because the Alarm call needs a quorum. */
function activeAlarms() {
  const errors = statusErrors().filter((error) => !isFreeze(error));
  return errors.map((error) => /^(?:memberID:(\d+)\s+)?alarm:(\w+)/.exec(error.trim())).filter(Boolean)
    .map(([, id = '0', alarm]) => [alarm, nameOfMember(id)]);
}

const hasAlarm = (wanted) => activeAlarms().some(([alarm]) => alarm === wanted);

/** True if the other members have a leader that the serving member neither follows nor reaches. */
function isCutOff() {
  const leader = known.members.find(({ ID }) => ID === known.leader);
  const status = servingMember()?.status;
  return Boolean(leader && status && leaderOf(status) !== leader.ID && !leader.isRelayed);
}

/** True if there is no leader in sight, but the members that did not respond are enough to have one. */
function mayBeCutOff() {
  const voters = known.members.filter(({ isLearner }) => !isLearner);
  const silent = voters.filter(({ status, name }) => !status && (states.get(name)?.state ?? 'running') === 'running');
  return !known.leader && silent.length * 2 > voters.length;
}

/** The text of the header, and true if it is bad news. */
function summary() {
  const { name } = servingMember() ?? { name: 'this member' };
  if (mayBeCutOff()) return [`no leader in sight: ${name} may be cut off`, true];
  if (!known.leader) return ['no leader: writes are unavailable', true];
  const well = known.members.filter(({ trouble }) => !trouble).length;
  const all = known.members.length;
  const problems = [
    ...new Set(activeAlarms().map(([alarm]) => (alarm === 'NOSPACE' ? 'store full (alarm NOSPACE)' : `alarm ${alarm}`))),
    ...(isCutOff() ? [`${name} is cut off and the others have a quorum`] : []),
  ];
  const health = well === all && problems.length ? [] : [`${well} of ${all} ${all === 1 ? 'member' : 'members'} healthy`];
  return [[...health, ...problems].join(', ') + migrationState(), well < all || problems.length > 0];
}

export async function lookAtMembers() {
  const poll = ++polls.started;
  let answer;
  try {
    answer = await listed();
    complain(null);
  } catch (error) {
    if (error.code === 404 && !isElsewhere()) return askForPlace();
    if (isOutdated(poll)) return;
    known.leader = null;
    known.autopilot = null;
    const reason = error instanceof NoLeader ? 'no leader in sight: no quorum, or this member is cut off' : 'no response';
    known.members = error.code === 16 ? [] : known.members.map((member) => ({ ...member, status: null, trouble: 'no response' }));
    showMembers();
    showFacts();
    tellState(error.code === 16 ? 'not logged in' : reason, true);
    if (error.code === 16) return;
    complain(error);
    // What was given may be wrong.
    if (sessionStorage.getItem('member')) askForPlace();
    return;
  }
  const own = answer.header.member_id;
  const members = await Promise.all((answer.members ?? []).map((member) => look(member, member.ID === own)));
  if (isOutdated(poll)) return;
  known.members = members;
  known.leader = findLeader(members);
  known.autopilot = findAutopilot();
  if (!known.leader) for (const member of members) member.trouble ??= NO_LEADER;
  showMembers();
  showFacts();
  tellState(...summary());
}

function tellState(text, isBad) {
  at('state').textContent = text;
  at('state').className = isBad ? 'bad' : 'good';
  at('full').hidden = !hasAlarm('NOSPACE');
  const shown = servingMember();
  document.title = `${shown?.name || 'kelson'} – ${text}`;
  for (const place of document.querySelectorAll('.of')) place.textContent = shown && known.members.length > 1 ? `on ${shown.name}` : '';
}

/** What a member says of itself. */
async function look(member, isHere) {
  const found = { ...member, isHere, url: isHere ? here() : member.clientURLs?.[0]?.replace(/\/+$/, '') };
  if (found.url === undefined) return { ...found, trouble: 'has not started yet' };
  const fault = faultOf(member);
  // One that is cut off from the others still answers.
  if (fault && states.get(member.name).state !== 'running') return { ...found, trouble: fault };
  let health = await relayedHealth(member);
  found.isRelayed = Boolean(health?.status);
  // The browser may get further: the serving member can be cut off.
  if (!health?.metrics) health = await directHealth(found).catch((error) => health ?? { status: null, problem: error.message });
  found.status = health.status;
  found.trouble = health.status ? fault ?? (leaderOf(health.status) ? health.problem : NO_LEADER) : health.problem;
  found.metrics = health.metrics;
  // Without metrics the last known dates stay, because an expired certificate may be the cause.
  if (health.metrics) certificates.set(member.ID, certificatesIn(health.metrics));
  if (health.status && (isHere || health.isDirect)) found.autopilot = await fetchAutopilot(found.url);
  return found;
}

/** A member's health according to the serving member, or null if that does not relay it. */
function relayedHealth({ ID }) {
  return fetched(`${here()}/debug/member?id=${BigInt(ID).toString(16)}`).then((response) => (response.ok ? response.json() : null)).catch(() => null);
}

/** A member's status from its client URL. Behind a tunnel, that URL can lead to another member. */
async function directStatus({ ID, url, isHere }) {
  const status = await ask('maintenance/status', {}, { member: url, patience: isHere ? undefined : FIRST_PATIENCE });
  if (status.header.member_id !== ID) throw new Error(`another member responds at ${url}`);
  return status;
}

/** Like `relayedHealth`, but from the member's client URL. */
async function directHealth(member) {
  let status = await directStatus(member);
  // Without a leader, /readyz blocks until its linearizable read times out.
  const problem = leaderOf(status) ? await readinessProblem(member.url) : null;
  // The member may have lost its leader during that check.
  if (problem) status = await directStatus(member);
  const metrics = await fetched(`${member.url}/metrics`).then((response) => (response.ok ? response.text() : null)).catch(() => null);
  return { status, problem, metrics, isDirect: true };
}

/** The value of a member's metric without labels, or null. */
function metricOf(member, name) {
  const found = new RegExp(`^${name} (.+)$`, 'm').exec(member?.metrics ?? '');
  return found && Number(found[1]);
}

/** A member's version and commit, or nothing if its metrics are unknown. */
function versionOf(member) {
  const [, commit, version] = /^kelson_build_info\{(?:commit="(.*)",)?version="(.*)"\}/m.exec(member.metrics ?? '') ?? [];
  return version ? `kelson ${version}${commit ? `+${commit}` : ''}` : '';
}

/** A member's encryption state, followed by its warnings. */
function encryptionOf(member) {
  if (!member.status) return [''];
  const [, key, provider] = /^kelson_encryption_info\{key_id="(.*)",provider="(\w+)"\}/m.exec(member.metrics ?? '') ?? [];
  if (!provider) return ['encryption unknown'];
  if (provider === 'none') return ['not encrypted'];
  const [outdated, leftovers] = ['outdated_bytes', 'leftovers'].map((name) => metricOf(member, `kelson_encryption_${name}`));
  return [
    `encrypted with ${provider === 'kms' ? 'KMS key' : 'key'} ${key}`,
    outdated > 0 && `${bytes(outdated)} may be unencrypted or have an old key.`,
    leftovers > 0 && `Leftover files to remove: ${leftovers}. kelson explain lists them.`,
  ].filter(Boolean);
}

/** The certificates of each member by its ID. */
const certificates = new Map();

function certificatesIn(metrics) {
  const series = metrics.matchAll(/^kelson_certificate_expiry_timestamp_seconds\{common_name="(.*)",serial=".*",source="(.*)"\} (.+)$/gm);
  return [...series].map(([, name, source, notAfter]) => ({ name, source, notAfter: Number(notAfter) }));
}

function expiryWarnings({ ID }) {
  return (certificates.get(ID) ?? []).flatMap(({ name, source, notAfter }) => {
    const left = notAfter - Date.now() / 1000;
    if (left > EXPIRY_NOTICE_SECONDS) return [];
    return `Certificate ${name && `"${name}" `}of ${source} ${left > 0 ? `expires in ${age(left)}` : 'has expired'}.`;
  });
}

/** The reason why a running member is not ready, or null. */
async function readinessProblem(url) {
  try {
    const ready = await fetched(`${url}/readyz?verbose&exclude=non_learner`);
    if (ready.ok) return null;
    const failed = (await ready.text()).split('\n').filter((line) => line.startsWith('[-]'));
    return failed.map((line) => line.slice(3)).join('\n') || `not ready (${ready.status})`;
  } catch {
    return 'running, but its readiness check timed out';
  }
}

/** What was done to a member, with the page's own buttons or otherwise. */
function faultOf({ name }) {
  const { state = 'running', isApart = false, unreached = [] } = states.get(name) ?? {};
  if (state !== 'running') return state;
  return isApart ? 'isolated' : unreached.length > 0 ? `cannot reach ${unreached.join(', ')}` : null;
}

/** A member's view of automatic repair, or null. */
function fetchAutopilot(url) {
  return fetched(`${url}/debug/autopilot`).then((response) => (response.ok ? response.json() : null)).catch(() => null);
}

/** The leader's view of automatic repair, else that of any member with a quorum. Null if the cluster does not use it. */
function findAutopilot() {
  return [reachableLeader(), ...known.members].map((member) => member?.autopilot).find((report) => report?.enabled && report.has_quorum) ?? null;
}

const autopilotEntry = (ID) => known.autopilot?.members.find(({ id }) => id === BigInt(ID).toString(16));

/** The number of further voters that can fail, which is negative without a quorum. */
function failureTolerance() {
  if (known.autopilot && known.leader) return known.autopilot.failure_tolerance;
  const voters = known.members.filter(({ isLearner }) => !isLearner);
  const spare = voters.filter(({ trouble }) => !trouble).length - Math.floor(voters.length / 2) - 1;
  // A leader steps down without a quorum, so it proves one even if too few members are ready.
  return known.leader ? Math.max(spare, 0) : -1;
}

/** The client URL of the member that is shown, for commands. Without one, a command would go to the default endpoint. */
export const advertisedUrl = () => servingMember()?.clientURLs?.[0] ?? (here() || location.origin);

/** A member's uptime and free disk space, or the start of its outage. */
function resourcesOf(member) {
  if (!member.status) return downSince(BigInt(member.ID).toString(16), known.leader && !isCutOff() ? 'down' : 'unreachable') ?? '';
  const [started, free, capacity] = ['process_start_time_seconds', 'kelson_disk_free_bytes', 'kelson_disk_capacity_bytes'].map((name) => metricOf(member, name));
  return [started && `up ${age(Date.now() / 1000 - started)}`, capacity && `${bytes(free)} of ${bytes(capacity)} free on disk`].filter(Boolean).join(' · ');
}

function showAutopilot() {
  const report = known.autopilot;
  const failures = failureTolerance();
  at('autopilot').hidden = !known.members.some(({ status }) => status);
  at('autopilot').classList.toggle('bad', failures < 0);
  at('tolerance').textContent = failures < 0 ? 'No quorum' : `Tolerates ${failures} more ${failures === 1 ? 'failure' : 'failures'}`;
  at('cut-off').hidden = !isCutOff() && !mayBeCutOff();
  at('cut-off').textContent = isCutOff()
    ? 'The member that serves this page is cut off, so its figures and findings are outdated. The others have a quorum. Check the network between their peer URLs.'
    : 'This is the view of a minority. The members that it cannot reach may have a quorum and accept writes. Open this page on one of them before you change anything.';
  at('spares').hidden = !report;
  at('pending').hidden = !report;
  if (!report) return;
  const spares = report.members.filter(({ role }) => role === 'spare').map(({ id, name, reachable }) => `${name || id}${reachable ? '' : ' (unreachable)'}`);
  at('spares').textContent = `Spares: ${spares.join(', ') || 'none'}`;
  const pending = [...report.waiting_for, ...report.awaiting_upgrade];
  at('pending').replaceChildren(...pending.map((text) => make('li', {}, text)));
  at('pending').hidden = !pending.length;
}

function roleOf({ ID, isLearner }) {
  const role = autopilotEntry(ID)?.role;
  if (role === 'spare' || role === 'joining') return role;
  return ID === known.leader ? 'leader' : isLearner ? 'learner' : 'follower';
}

/** Cards stay what they are, so that their buttons can be pressed and keep the focus. */
const cards = new Map();

/** Shows another member's figures, which the browser must fetch from that member. */
function select(member) {
  directStatus(member).then(() => lookAt(member.url), () => complain(new Error(`This browser cannot query ${member.url} from this page. Open /ui on that member to see its metrics.`)));
}

function cardOf(member) {
  const found = cards.get(member.ID);
  if (found) return found;
  const card = {
    name: make('button', { type: 'button', className: 'name', title: 'Show metrics for this member', onclick: () => select(card.member) }),
    role: make('span'), where: make('p', { className: 'quiet' }), facts: make('p'), reason: make('p', { className: 'reason' }),
    resources: make('p', { className: 'resources' }),
    version: make('p', { className: 'quiet version' }),
    encryption: make('p', { className: 'quiet encryption' }), buttons: make('div', { className: 'buttons' }),
  };
  const line = make('div', { className: 'line' }, make('span', { className: 'dot', 'aria-hidden': 'true' }), card.name, card.role);
  const id = make('p', { className: 'quiet id' }, `ID ${BigInt(member.ID).toString(16)}`);
  card.place = make('article', {}, line, card.where, id, card.facts, card.resources, card.version, card.encryption, card.reason, card.buttons);
  cards.set(member.ID, card);
  return card;
}

function showMembers() {
  showAutopilot();
  const newest = Math.max(0, ...known.members.map(({ status }) => Number(status?.raftIndex ?? 0)));
  const sorted = known.members.toSorted((a, b) => (a.name || '\uffff').localeCompare(b.name || '\uffff', 'en', { numeric: true }));
  const shown = sorted.map((member) => {
    const { status, isHere } = member;
    const trouble = faultOf(member) ?? member.trouble;
    const card = cardOf(member);
    const lag = newest - Number(status?.raftAppliedIndex ?? newest);
    // The members are asked one after the other, and the others go on meanwhile.
    const facts = status?.header && !trouble ? [lag > 1000 ? `${count(lag)} entries behind` : 'up to date', `${bytes(Number(status.dbSizeInUse ?? 0))} of data`] : [];
    const priority = autopilotEntry(member.ID)?.leader_priority ?? null;
    if (priority !== null) facts.push(`priority ${priority}`);
    const [encryption, ...uncovered] = encryptionOf(member);
    const warnings = [...expiryWarnings(member), ...uncovered];
    card.encryption.textContent = encryption;
    card.version.textContent = versionOf(member);
    card.resources.textContent = resourcesOf(member);
    // Every member lists all alarms, which the header names once.
    const errors = (status?.errors ?? []).filter((error) => !/\balarm:/.test(error));
    card.member = member;
    card.place.className = `panel member ${trouble === NO_LEADER ? 'slow' : trouble ? 'bad' : lag > 1000 || errors.length || warnings.length ? 'slow' : ''} ${isHere && sorted.length > 1 ? 'shown' : ''}`;
    card.name.textContent = member.name || 'not started';
    card.name.disabled = !status || isHere;
    card.role.textContent = trouble && member.ID !== known.leader ? '' : roleOf(member);
    card.role.className = `role ${roleOf(member)}`;
    card.role.hidden = !card.role.textContent;
    card.where.textContent = (member.clientURLs ?? []).join(' ');
    card.facts.textContent = facts.join(' · ');
    card.reason.textContent = [...(trouble ? [trouble] : errors), ...warnings].map(withFreezeNamed).join('\n');
    buttonsIn(card.buttons, member.name);
    return card.place;
  });
  const place = at('members');
  if (shown.length !== place.children.length || shown.some((card, number) => card !== place.children[number])) place.replaceChildren(...shown);
}

whenFaultsChange(() => {
  if (known.members.length) lookAtMembers();
});

/** Metrics ports know nothing of members; the clients' port is guessed, and can be given. */
function askForPlace() {
  tellState('metrics only', false);
  if (!at('place').hidden) return;
  at('place').hidden = false;
  const [scheme, port] = document.querySelector('meta[name=client]').content.split(' ');
  at('url').value = here() || `${scheme}://${location.hostname}:${port}`;
}

// ---- Figures. ----

const reachableLeader = () => known.members.find(({ ID, status }) => ID === known.leader && status);

function showFacts() {
  const status = servingMember()?.status;
  at('facts').hidden = !status;
  if (!status) return;
  const now = Date.now() / 1000;
  const newest = (name) => known.history?.figures[name]?.at(-1) ?? null;
  const figure = (name) => (newest(name) === null ? '–' : count(newest(name)));
  const { leader } = known;
  const source = reachableLeader()?.metrics ? reachableLeader() : servingMember();
  const since = (name) => (metricOf(source, name) > 0 ? now - metricOf(source, name) : null);
  const revision = Number(status.header.revision ?? 0);
  const compacted = metricOf(source, 'etcd_debugging_mvcc_compact_revision') ?? 0;
  const compaction = since('etcd_debugging_mvcc_db_compaction_last');
  const [size, quota] = [Number(status.dbSizeInUse ?? 0), Number(status.dbSizeQuota ?? 0)];
  const [snapshot, kept] = [since('kelson_backup_snapshot_timestamp_seconds'), since('kelson_backup_kept_timestamp_seconds')];
  const named = activeAlarms();
  const alarms = [...new Set(named.map(([alarm]) => alarm))];
  const advice = named.length ? `raised for ${[...new Set(named.map(([, name]) => name))].sort().join(', ')}; see Findings` : '';
  const term = Math.max(...known.members.filter((member) => leaderOf(member.status) === leader).map((member) => Number(member.status?.raftTerm ?? 0)));
  const backup = reachableLeader()?.metrics
    ? [snapshot === null ? 'none' : `${age(snapshot)} ago`, kept === null ? 'requires --backup-dir or --backup-url' : `latest recovery point ${age(kept)} ago`]
    : ['unknown', 'only the leader reports backups'];
  const facts = [
    ['Keys', figure('keys'), `revision ${revision.toLocaleString('en')}`],
    ['Data in use', bytes(size), quota > 0 ? `${((size / quota) * 100).toFixed(size * 10 < quota ? 1 : 0)}% of the ${bytes(quota)} quota` : 'no quota', quota > 0 && size > quota * 0.9],
    ['Watchers', figure('watchers'), `${figure('slow_watchers')} slow`],
    ['Leases', figure('leases'), 'active'],
    ['Last compaction', compaction === null ? 'none' : `${age(compaction)} ago`, `revisions retained: ${count(revision - compacted)}`],
    ['Last backup', ...backup],
    ['Alarms', alarms.join(', ') || (leader ? 'none' : 'none known'), advice || (leader ? 'no active alarms' : 'writes fail on a member without a leader'), named.length],
    ['Leader', leader ? nameOfMember(leader) : mayBeCutOff() ? 'none in sight' : 'none', `term ${term}, etcd API ${status.version}`, !leader],
  ];
  at('facts').replaceChildren(...facts.map(([name, value, more, isBad]) =>
    make('div', { className: isBad ? 'bad' : '' }, make('dt', {}, name), make('dd', {}, value, make('small', {}, more)))));
}

const showPlots = plotsIn(at('plots'));

export async function lookAtHistory() {
  const member = here();
  let answer;
  try {
    answer = await page(`/ui/history?after=${known.history?.times.at(-1) ?? 0}`);
  } catch {
    if (known.history) showPlots({ ...known.history, isStale: true });
    return;
  }
  // Another member's, by now.
  if (member !== here()) return;
  const { unix_seconds: times, interval_seconds: _, samples_max: __, ...figures } = answer;
  const joined = (before, after) => [...(before ?? []), ...after].slice(-SAMPLES_MAX);
  known.history = {
    times: joined(known.history?.times, times),
    figures: Object.fromEntries(Object.entries(figures).map(([name, values]) => [name, joined(known.history?.figures[name], values)])),
  };
  showPlots(known.history);
  showFacts();
}

/** A program's name out of what it calls itself. */
function programOf(agent) {
  if (!agent) return 'unknown client';
  return agent.startsWith('Mozilla/') ? 'web browser' : agent.split(' ')[0];
}

export async function lookAtLoad() {
  let load;
  try {
    load = await page('/debug/load', { patience: LOAD_TIMEOUT_MS });
  } catch (error) {
    at('covered').textContent = '';
    for (const place of ['clients', 'slowest']) rowsIn(at(place), [], [], error.code === 16 || error.code === 403 ? 'Log in as root to see this, because it includes key and user names.' : error.message);
    return;
  }
  at('covered').textContent = load.missing?.length ? `without ${load.missing.join(', ')}, which did not report` : '';
  const on = ({ member }) => known.members.length > 1 && member && `on ${member}`;
  rowsIn(at('clients'), ['', 'requests', 'in', 'out'], load.clients.map((client) => [
    [client.user ?? programOf(client.agent), [client.user && programOf(client.agent), client.address, on(client), client.connections > 1 && `${client.connections} connections`].filter(Boolean).join(' · ')],
    `${count(client.requests_per_second)}/s`, `${bytes(client.received_bytes_per_second)}/s`, `${bytes(client.sent_bytes_per_second)}/s`,
  ]), 'No clients are connected.');
  const now = Date.now() / 1000;
  rowsIn(at('slowest'), ['', 'duration', 'response', ''], load.slowest.map((slow) => [
    [slow.method.split('/').at(-1), [shorten(slow.request ?? '', 160), slow.client, on(slow)].filter(Boolean).join(' · ')],
    slow.result === 'OK' ? seconds(slow.seconds) : `${seconds(slow.seconds)}, ${slow.result}`, slow.answer_bytes ? bytes(slow.answer_bytes) : '–', `${age(now - slow.ended_unix_seconds)} ago`,
  ]), 'No recent requests.');
}

export async function lookAtMemory() {
  try {
    const { resident_bytes: all, parts } = await page('/debug/memory');
    const rows = parts.filter((part) => part.bytes > all / 500).flatMap((part) => {
      const bar = make('i');
      bar.style.width = `${(part.bytes / all) * 100}%`;
      return [make('span', {}, part.part), bar, make('b', {}, bytes(part.bytes))];
    });
    at('memory').replaceChildren(...rows);
  } catch (error) {
    at('memory').replaceChildren(make('span', { className: 'quiet' }, error.message));
  }
}
