/** What to start. Without options it is one member in memory. */
export interface Options {
  /** How many members, 1 to 7. */
  members?: number;
  /**
   * Where a lone member keeps its data, and finds it the next time. Each of several has a directory of its own there, which must be
   * new. Without it everything is in memory.
   */
  directory?: string;
  /** etcd's flags, for every member, such as `--quota-backend-bytes=16777216`. */
  flags?: string[];
  /** How many milliseconds a start may take; 30,000 unless given. */
  timeout?: number;
  /** The server's path. Without it, `$KELSON`, the program in this package, or the first `kelson` on the PATH. */
  program?: string;
  /**
   * Runs a repeating schedule of all faults. The same seed and number of members give the same
   * schedule, which `Cluster.log` shows.
   */
  chaosSeed?: number | bigint;
}

/** One of a cluster, and the faults that may befall it. What it acknowledged it has again after a restart, also in memory. */
export interface Member {
  /** Its place in `Cluster.members`. */
  readonly number: number;
  /** The URL for clients, as `http://127.0.0.1:PORT`. It stays the same over a restart. */
  readonly endpoint: string;
  /** Ends it as a crash does. */
  kill(): Promise<void>;
  /** Ends it in an orderly way. */
  stop(): Promise<void>;
  /** Starts it again, after a kill if it still runs, and resolves when it serves. `Cluster.restart` takes several. */
  restart(): Promise<void>;
  /** Holds it up, for two minutes at most: it keeps its connections and answers nothing. */
  pause(): Promise<void>;
  /** Lets a paused member go on. */
  resume(): Promise<void>;
  /** Turns its clock forward, until it is restarted. If it leads, leases end by so much earlier. */
  skew(seconds: number): Promise<void>;
  /** Delays each of the member's WAL syncs, by at most 60 seconds. Zero undoes it. */
  slowDisk(seconds: number): Promise<void>;
  /** Delays each of the member's responses, by at most 60 seconds. Zero undoes it. */
  slowResponses(seconds: number): Promise<void>;
  /** Raises the member's NOSPACE alarm, so that puts fail on all members. */
  fillDisk(): Promise<void>;
  /** Undoes `fillDisk` and disarms the alarm. */
  freeDisk(): Promise<void>;
}

/** Members that serve until they are stopped, or this program ends. */
export class Cluster {
  private constructor();
  static start(options?: Options): Promise<Cluster>;
  readonly members: readonly Member[];
  /** The URL of each member for clients. */
  readonly endpoints: string[];
  /** The first member's. */
  readonly endpoint: string;
  /** What the members have logged: warnings, or with the flag `--log-level=info` everything. */
  log(): string;
  /** Who leads, once somebody does. */
  leader(): Promise<Member>;
  /** Starts several members at once, for when they are more than half only together. */
  restart(...members: Member[]): Promise<void>;
  /** Lets members reach only those of their own group, until `heal`. */
  partition(...groups: Member[][]): Promise<void>;
  /** Lets all members reach each other again. */
  heal(): Promise<void>;
  /** Commits the next `count` writes, but fails them with Unavailable. Zero undoes it. */
  loseResponses(count?: number): Promise<void>;
  /** Ends all watch streams. New streams wait until `compactWatches` or `clearFaults`. */
  disconnectWatches(): Promise<void>;
  /** Disconnects all watches, compacts past their revisions and lets them reconnect. */
  compactWatches(): Promise<void>;
  /** Expires all leases now. */
  expireLeases(): Promise<void>;
  /** Expires one lease now. Fails if it does not exist. */
  expireLease(id: string | bigint): Promise<void>;
  /** Expires all authentication tokens issued so far. */
  expireTokens(): Promise<void>;
  /** Transfers leadership to another member. Fails if none is reachable. */
  changeLeader(): Promise<void>;
  /** Transfers leadership to the given member. */
  changeLeaderTo(member: Member): Promise<void>;
  /** Undoes lost responses, disconnected watches, delays and full disks. */
  clearFaults(): Promise<void>;
  /** Ends all members at once. What they acknowledged is in their directory, if there is one. A second call does nothing. */
  stop(): Promise<void>;
}

/** Starts members, and resolves when all of them serve. */
export function start(options?: Options): Promise<Cluster>;

/** What this package needs of the context that `node:test` gives to a test. */
export interface TestContext {
  readonly passed?: boolean;
  after(hook: () => Promise<void>): void;
  diagnostic(message: string): void;
}

/** Starts members for a test of `node:test`, which end with it. If it fails, it shows what they logged. */
export function startFor(test: TestContext, options?: Options): Promise<Cluster>;
