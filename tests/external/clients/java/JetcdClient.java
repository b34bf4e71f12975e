// The program for jetcd. Started by ../run.sh with ENDPOINTS. The client keeps its default
// round-robin balancing, so consecutive requests go to different members.

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.common.exception.CompactedException;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.io.OutputStream;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;

public final class JetcdClient {
    private static final int CHECK_TIMEOUT_SECONDS = 60;
    private static final int ROUNDS = 100;
    /** A follower may apply a compaction after its acknowledgement, so a few misses are legal. */
    private static final int MISSED_COMPACTIONS_MAX = 5;
    private static final int LONG_TTL_SECONDS = 300;

    private static final String[] ENDPOINTS =
            Arrays.stream(System.getenv("ENDPOINTS").split(",")).map(host -> "http://" + host).toArray(String[]::new);
    private static final Client client = Client.builder().endpoints(ENDPOINTS).build();
    private static final KV kv = client.getKVClient();

    public static void main(String[] arguments) throws Exception {
        kv.delete(key(""), DeleteOption.builder().isPrefix(true).build()).get();
        check("requests reach every member", JetcdClient::balancing);
        check("put, get, delete", JetcdClient::putGetDelete);
        check("range with order, limit and count", JetcdClient::range);
        check("transaction", JetcdClient::transaction);
        check("watch from history to live", JetcdClient::watch);
        check("a watch below a compaction is cancelled", JetcdClient::compactThenWatch);
        check("lease: kept alive, then revoked", JetcdClient::lease);
        check("a lease left alone expires", JetcdClient::expiry);
        check("lock", JetcdClient::lock);
        check("election", JetcdClient::election);
        check("status, members, alarms, hash, defragment", JetcdClient::maintenance);
        check("snapshot", JetcdClient::snapshot);
        client.close();
        System.exit(0);
    }

    private static void balancing() throws Exception {
        Set<Long> members = new HashSet<>();
        while (members.size() < ENDPOINTS.length) {
            members.add(kv.get(key("a")).get().getHeader().getMemberId());
        }
    }

    private static void putGetDelete() throws Exception {
        for (int round = 0; round < ROUNDS; round++) {
            put("a", "v" + round);
            expect("v" + round, get("a"));
        }
        expect(1L, kv.delete(key("a")).get().getDeleted());
        expect(null, get("a"));
    }

    private static void range() throws Exception {
        for (int i = 0; i < 10; i++) {
            put("list/" + i, "v" + i);
        }
        var option = GetOption.builder().isPrefix(true).withSortOrder(GetOption.SortOrder.DESCEND).withLimit(2);
        var page = kv.get(key("list/"), option.build()).get();
        expect(List.of(bytes("v9"), bytes("v8")), page.getKvs().stream().map(pair -> pair.getValue()).toList());
        expect(10L, page.getCount());
    }

    private static void transaction() throws Exception {
        put("txn", "1");
        var isUnchanged = new Cmp(key("txn"), Cmp.Op.EQUAL, CmpTarget.value(bytes("1")));
        var swap = Op.put(key("txn"), bytes("2"), PutOption.DEFAULT);
        expect(true, kv.txn().If(isUnchanged).Then(swap).commit().get().isSucceeded());
        var second = kv.txn().If(isUnchanged).Then(swap).Else(Op.get(key("txn"), GetOption.DEFAULT)).commit().get();
        expect(false, second.isSucceeded());
        expect(bytes("2"), second.getGetResponses().get(0).getKvs().get(0).getValue());
    }

    private static void watch() throws Exception {
        try (var events = new Events("w", put("w", "0"))) {
            expect(bytes("0"), events.next().getKeyValue().getValue());
            put("w", "1");
            kv.delete(key("w")).get();
            expect(bytes("1"), events.next().getKeyValue().getValue());
            expect(bytes("1"), events.next().getPrevKV().getValue());
        }
    }

    /** A member that has not yet applied the compaction sends the old event instead of an error. */
    private static void compactThenWatch() throws Exception {
        int missed = 0;
        for (int round = 0; round < ROUNDS; round++) {
            long old = put("compacted", "old");
            long head = put("compacted", "new");
            kv.compact(head).get();
            try (var events = new Events("compacted", old)) {
                events.next();
                missed++;
            } catch (CompactedException error) {
                expect(head, error.getCompactedRevision());
            }
        }
        System.out.printf("jetcd: %d of %d watches missed the compaction%n", missed, ROUNDS);
        if (missed > MISSED_COMPACTIONS_MAX) {
            throw new AssertionError("more than " + MISSED_COMPACTIONS_MAX + " watches got no CompactedException");
        }
    }

    private static void lease() throws Exception {
        var leases = client.getLeaseClient();
        long id = grant(LONG_TTL_SECONDS);
        putLeased("leased", id);
        for (int i = 0; i < ENDPOINTS.length; i++) {
            expect((long) LONG_TTL_SECONDS, leases.keepAliveOnce(id).get().getTTL());
            var status = leases.timeToLive(id, LeaseOption.builder().withAttachedKeys().build()).get();
            expect(List.of(key("leased")), status.getKeys());
        }
        leases.revoke(id).get();
        expect(null, get("leased"));
    }

    private static void expiry() throws Exception {
        try (var events = new Events("short", putLeased("short", grant(3)) + 1)) {
            expect(WatchEvent.EventType.DELETE, events.next().getEventType());
        }
    }

    private static void lock() throws Exception {
        var locks = client.getLockClient();
        var first = locks.lock(key("lock"), grant(LONG_TTL_SECONDS)).get();
        var second = locks.lock(key("lock"), grant(LONG_TTL_SECONDS));
        while (kv.get(key("lock/"), GetOption.builder().isPrefix(true).build()).get().getCount() < 2) {
            Thread.sleep(10);
        }
        expect(false, second.isDone());
        locks.unlock(first.getKey()).get();
        locks.unlock(second.get().getKey()).get();
    }

    private static void election() throws Exception {
        var elections = client.getElectionClient();
        var first = elections.campaign(key("election"), grant(LONG_TTL_SECONDS), bytes("one")).get();
        var second = elections.campaign(key("election"), grant(LONG_TTL_SECONDS), bytes("two"));
        expect(bytes("one"), elections.leader(key("election")).get().getKv().getValue());
        elections.resign(first.getLeader()).get();
        var successor = second.get().getLeader();
        expect(bytes("two"), elections.leader(key("election")).get().getKv().getValue());
        elections.resign(successor).get();
    }

    private static void maintenance() throws Exception {
        var maintenance = client.getMaintenanceClient();
        var members = client.getClusterClient().listMember().get().getMembers();
        for (String endpoint : ENDPOINTS) {
            long leader = maintenance.statusMember(endpoint).get().getLeader();
            expect(true, members.stream().anyMatch(member -> member.getId() == leader));
            maintenance.hashKV(endpoint, 0).get();
            maintenance.defragmentMember(endpoint).get();
        }
        expect(List.of(), maintenance.listAlarms().get().getAlarms());
    }

    private static void snapshot() throws Exception {
        expect(true, client.getMaintenanceClient().snapshot(OutputStream.nullOutputStream()).get() > 0);
    }

    /** A watch on one key, with blocking access to its events. */
    private static final class Events implements AutoCloseable {
        private static final int QUEUED_MAX = 100;
        private final BlockingQueue<Object> queue = new LinkedBlockingQueue<>(QUEUED_MAX);
        private final Watch.Watcher watcher;

        Events(String name, long revision) {
            var option = WatchOption.builder().withRevision(revision).withPrevKV(true).build();
            var listener = Watch.listener(response -> queue.addAll(response.getEvents()), error -> queue.add(error));
            watcher = client.getWatchClient().watch(key(name), option, listener);
        }

        WatchEvent next() throws Exception {
            Object item = queue.take();
            if (item instanceof Exception error) {
                throw error;
            }
            return (WatchEvent) item;
        }

        @Override
        public void close() {
            watcher.close();
        }
    }

    private interface Check {
        void run() throws Exception;
    }

    private static void check(String name, Check check) {
        FutureTask<Void> task = new FutureTask<>(() -> {
            check.run();
            return null;
        });
        new Thread(task).start();
        try {
            task.get(CHECK_TIMEOUT_SECONDS, SECONDS);
            System.out.println("ok jetcd " + name);
        } catch (Exception error) {
            task.cancel(true);
            System.out.println("FAIL jetcd " + name + ": " + Objects.requireNonNullElse(error.getCause(), error));
        }
    }

    private static void expect(Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    private static ByteSequence key(String name) {
        return bytes("/clients/jetcd/" + name);
    }

    private static long put(String name, String value) throws Exception {
        return kv.put(key(name), bytes(value)).get().getHeader().getRevision();
    }

    private static long putLeased(String name, long lease) throws Exception {
        var option = PutOption.builder().withLeaseId(lease).build();
        return kv.put(key(name), bytes("1"), option).get().getHeader().getRevision();
    }

    private static String get(String name) throws Exception {
        var pairs = kv.get(key(name)).get().getKvs();
        return pairs.isEmpty() ? null : pairs.get(0).getValue().toString(UTF_8);
    }

    private static long grant(long ttlSeconds) throws Exception {
        return client.getLeaseClient().grant(ttlSeconds).get().getID();
    }
}
