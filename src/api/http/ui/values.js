// Bytes as people read them: text, JSON, hexadecimal, and Kubernetes' objects.

const utf8 = new TextDecoder('utf-8', { fatal: true });

export const encode = (text) => new TextEncoder().encode(text);
export const bytesOf = (base64) => Uint8Array.from(atob(base64 ?? ''), (letter) => letter.charCodeAt(0));

export function base64Of(bytes) {
  let letters = '';
  for (const byte of bytes) letters += String.fromCharCode(byte);
  return btoa(letters);
}

/** The text that bytes are, or null if they are none. */
export function textOf(bytes) {
  try {
    const text = utf8.decode(bytes);
    return /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

const hexOf = (byte) => byte.toString(16).padStart(2, '0');

/** A key's name; bytes that are no text are written \xNN. */
export const nameOf = (bytes) =>
  textOf(bytes) ?? [...bytes].map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : `\\x${hexOf(byte)}`)).join('');

/** The end of the range that a prefix is, as etcd's clients make it. */
export function endOf(prefix) {
  const end = prefix.slice();
  for (let at = end.length - 1; at >= 0; at--) {
    if (end[at] < 255) {
      end[at]++;
      return end.slice(0, at + 1);
    }
  }
  return new Uint8Array(1);
}

/** The forms in which a value can be shown, the best first, as [name, text]. */
export function formsOf(bytes) {
  const forms = [];
  const object = kubernetesOf(bytes);
  if (object) forms.push(['Kubernetes', yamlOf(object)]);
  const text = textOf(bytes);
  if (text !== null) {
    try {
      const json = JSON.parse(text);
      if (json !== null && typeof json === 'object') forms.push(['JSON', JSON.stringify(json, null, 2)]);
    } catch {
      // It is text of another kind.
    }
    forms.push(['Text', text]);
  }
  forms.push(['Hex', dump(bytes)]);
  return forms;
}

/** Offset, 16 bytes and their letters on each line, of the first 64 KiB. */
function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, 65536); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const letters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${row.map(hexOf).join(' ').padEnd(47)}  ${letters}`);
  }
  if (bytes.length > 65536) lines.push(`… ${bytes.length - 65536} more bytes`);
  return lines.join('\n');
}

// ---- Kubernetes: `k8s\0`, then a message with type and object (k8s.io/apimachinery, runtime.Unknown). ----

const MAGIC = [0x6b, 0x38, 0x73, 0];

const TIME = {};

/** Names of fields 1, 2, 3 and so on, `-` for those that are not shown; `inner` has the names within some of them. */
const numbered = (names, inner = {}) =>
  Object.fromEntries(names.split(' ').map((name, at) => [at + 1, name === '-' ? null : inner[name] ? [name, inner[name]] : name]));

const OWNER = numbered('kind - name uid apiVersion controller blockOwnerDeletion');
// managedFields, the last, says who set which field: long, and nobody reads it.
const METADATA = numbered(
  'name generateName namespace selfLink uid resourceVersion generation creationTimestamp deletionTimestamp ' +
  'deletionGracePeriodSeconds labels annotations ownerReferences finalizers - - -',
  { creationTimestamp: TIME, deletionTimestamp: TIME, ownerReferences: OWNER });
const CONDITION = numbered('type status lastProbeTime lastTransitionTime reason message', { lastProbeTime: TIME, lastTransitionTime: TIME });
const CONTAINER = numbered(
  'name image command args workingDir ports env resources volumeMounts livenessProbe readinessProbe lifecycle ' +
  'terminationMessagePath imagePullPolicy securityContext',
  { ports: numbered('name hostPort containerPort protocol hostIP'), volumeMounts: numbered('name readOnly mountPath subPath'),
    resources: numbered('limits requests') });
const CONTAINER_STATUS = numbered('name state lastState ready restartCount image imageID containerID started');
const POD = numbered(
  'volumes containers restartPolicy terminationGracePeriodSeconds activeDeadlineSeconds dnsPolicy nodeSelector ' +
  'serviceAccountName serviceAccount nodeName hostNetwork hostPID hostIPC securityContext imagePullSecrets hostname ' +
  'subdomain affinity schedulerName initContainers automountServiceAccountToken tolerations hostAliases ' +
  'priorityClassName priority dnsConfig',
  { containers: CONTAINER, initContainers: CONTAINER });
const POD_STATUS = numbered(
  'phase conditions message reason hostIP podIP startTime containerStatuses qosClass initContainerStatuses',
  { conditions: CONDITION, startTime: TIME, containerStatuses: CONTAINER_STATUS, initContainerStatuses: CONTAINER_STATUS });
const SERVICE = numbered(
  'ports selector clusterIP type externalIPs - sessionAffinity loadBalancerIP loadBalancerSourceRanges externalName',
  { ports: numbered('name protocol port targetPort nodePort appProtocol') });
const TEMPLATE = numbered('metadata spec', { metadata: METADATA, spec: POD });
const DEPLOYMENT = numbered('replicas selector template strategy minReadySeconds revisionHistoryLimit', { template: TEMPLATE });
const HOLDER = numbered('holderIdentity leaseDurationSeconds acquireTime renewTime leaseTransitions', { acquireTime: TIME, renewTime: TIME });
const OBJECT = numbered('kind namespace name uid apiVersion resourceVersion fieldPath');

/** What stands beside the metadata, by kind. */
const PARTS = {
  Pod: ['spec status', { spec: POD, status: POD_STATUS }],
  Service: ['spec status', { spec: SERVICE }],
  Deployment: ['spec status', { spec: DEPLOYMENT }],
  ReplicaSet: ['spec status', { spec: numbered('replicas selector template minReadySeconds', { template: TEMPLATE }) }],
  Lease: ['spec', { spec: HOLDER }],
  ConfigMap: ['data binaryData immutable'],
  Secret: ['data type stringData immutable'],
  ServiceAccount: ['secrets imagePullSecrets automountServiceAccountToken'],
  Event: ['involvedObject reason message source firstTimestamp lastTimestamp count type',
    { involvedObject: OBJECT, source: numbered('component host'), firstTimestamp: TIME, lastTimestamp: TIME }],
  Endpoints: ['subsets'],
  EndpointSlice: ['endpoints ports addressType'],
  Role: ['rules'],
  ClusterRole: ['rules'],
  RoleBinding: ['subjects roleRef'],
  ClusterRoleBinding: ['subjects roleRef'],
};

/** An object as far as it can be read without its schema, or null. Fields whose names are not known have numbers. */
function kubernetesOf(bytes) {
  if (!MAGIC.every((byte, at) => bytes[at] === byte)) return null;
  const unknown = fieldsOf(bytes.subarray(4));
  const field = (fields, number) => fields?.find((one) => one.number === number)?.value;
  const type = fieldsOf(field(unknown, 1) ?? new Uint8Array());
  const text = (value) => (value instanceof Uint8Array ? textOf(value) ?? '' : '');
  const [apiVersion, kind] = [text(field(type, 1)), text(field(type, 2))];
  const [names, inner] = (Object.hasOwn(PARTS, kind) && PARTS[kind]) || ['spec status'];
  const object = messageOf(field(unknown, 2) ?? new Uint8Array(), numbered(`metadata ${names}`, { metadata: METADATA, ...inner }), 0);
  return { apiVersion, kind, ...object };
}

/** The fields of a message in protobuf, or null if it is none. */
function fieldsOf(bytes) {
  const fields = [];
  let at = 0;
  const varint = () => {
    let value = 0n;
    for (let shift = 0n; shift < 70n && at < bytes.length; shift += 7n) {
      const byte = bytes[at++];
      value |= BigInt(byte & 127) << shift;
      if (byte < 128) return value;
    }
    return null;
  };
  while (at < bytes.length) {
    const tag = varint();
    if (tag === null || tag < 8n || tag > 0xffffffffn) return null;
    const number = Number(tag >> 3n);
    const wire = Number(tag & 7n);
    if (wire === 0) {
      const value = varint();
      if (value === null) return null;
      fields.push({ number, value: BigInt.asIntN(64, value) });
      continue;
    }
    const length = { 1: 8, 2: null, 5: 4 }[wire];
    if (length === undefined) return null;
    const size = length ?? Number(varint() ?? -1n);
    if (size < 0 || at + size > bytes.length) return null;
    fields.push({ number, value: bytes.subarray(at, at + size) });
    at += size;
  }
  return fields;
}

/** A message as an object; `names` has the known fields as name or [name, names of its own]. */
function messageOf(bytes, names, depth) {
  const fields = fieldsOf(bytes) ?? [];
  const object = {};
  for (const { number, value } of fields) {
    const known = names[number];
    if (known === null) continue;
    const [name, inner] = Array.isArray(known) ? known : [known ?? `field ${number}`, null];
    const shown = inner === TIME ? timeOf(value) : valueOf(value, inner, depth);
    // Kubernetes writes what is empty, too.
    if (shown === '' || shown === null || (known && shown === 0)) continue;
    object[name] = name in object ? [object[name], shown].flat() : shown;
  }
  for (const [name, value] of Object.entries(object)) object[name] = mapOf(value) ?? value;
  return object;
}

function valueOf(value, names, depth) {
  if (typeof value === 'bigint') return Number(value);
  if (value.length === 0) return '';
  const text = textOf(value);
  // A message begins with a tag, most often 0x0a, which is a line feed: no text begins so.
  if (!names && text !== null && !text.startsWith('\n')) return text;
  if (depth < 20 && fieldsOf(value)) {
    const object = messageOf(value, names ?? {}, depth + 1);
    return Object.keys(object).length ? object : null;
  }
  return text ?? `${value.length} bytes: ${[...value.subarray(0, 24)].map(hexOf).join(' ')}${value.length > 24 ? ' …' : ''}`;
}

function timeOf(value) {
  const seconds = value instanceof Uint8Array ? fieldsOf(value)?.find(({ number }) => number === 1)?.value : null;
  const time = new Date(typeof seconds === 'bigint' ? Number(seconds) * 1000 : NaN);
  return Number.isNaN(time.getTime()) ? null : time.toISOString().replace('.000', '');
}

/** Entries of a map are messages with a key and a value. */
function mapOf(value) {
  const entries = Array.isArray(value) ? value : [value];
  const isEntry = (entry) =>
    typeof entry === 'object' && typeof entry['field 1'] === 'string' && Object.keys(entry).every((name) => name === 'field 1' || name === 'field 2');
  if (!entries.every(isEntry)) return null;
  return Object.fromEntries(entries.map((entry) => [entry['field 1'], entry['field 2'] ?? '']));
}

/** As kubectl shows it. */
function yamlOf(value, indent = '') {
  const scalar = (one) => {
    const text = String(one);
    if (text.includes('\n')) return `|\n${text.trimEnd().split('\n').map((line) => `${indent}  ${line}`).join('\n')}`;
    return typeof one === 'string' && (/^$|^[\s{}[\]&*!|>'"%@`#-]|: |\s$|^(true|false|null)$/.test(text) || !isNaN(text)) ? JSON.stringify(text) : text;
  };
  const lines = Object.entries(value).map(([name, inner]) => {
    if (inner === null || typeof inner !== 'object') return `${indent}${name}: ${scalar(inner)}`;
    if (!Array.isArray(inner)) return `${indent}${name}:\n${yamlOf(inner, `${indent}  `)}`;
    const items = inner.map((item) =>
      item !== null && typeof item === 'object' ? `${indent}- ${yamlOf(item, `${indent}  `).trimStart()}` : `${indent}- ${scalar(item)}`);
    return `${indent}${name}:\n${items.join('\n')}`;
  });
  return lines.join('\n');
}
