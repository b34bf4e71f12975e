package kelson;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.options.PutOption;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.HttpTimeoutException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.testkit.engine.EngineTestKit;

/** Clusters of the package, reached with jetcd. */
class EtcdClusterTest {
    private static final ByteSequence KEY = bytes("greeting");

    @RegisterExtension
    static final EtcdClusterExtension SHARED = EtcdClusterExtension.builder().withNodes(1).build();

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    private static void put(List<URI> endpoints, String value) throws Exception {
        try (Client client = Client.builder().endpoints(endpoints).build()) {
            client.getKVClient().put(KEY, bytes(value)).get(30, TimeUnit.SECONDS);
        }
    }

    private static String get(URI endpoint) throws Exception {
        try (Client client = Client.builder().endpoints(endpoint).build()) {
            var found = client.getKVClient().get(KEY).get(30, TimeUnit.SECONDS).getKvs();
            return found.isEmpty() ? null : found.get(0).getValue().toString(UTF_8);
        }
    }

    @Test
    void aMemberKeepsWhatIsPutAlsoOverARestart() throws Exception {
        List<URI> before = SHARED.clientEndpoints();
        put(before, "hello");
        SHARED.restart(0, TimeUnit.SECONDS);
        assertEquals(before, SHARED.clientEndpoints());
        assertEquals("hello", get(before.get(0)));
    }

    @Test
    void jetcdsLauncherCallsWork() throws Exception {
        String name = "named" + System.nanoTime();
        var builder = EtcdClusterExtension.builder().withClusterName(name).withPrefix(name).withDebug(true);
        try (EtcdCluster cluster = builder.withNodes(2).build().cluster()) {
            cluster.start();
            assertEquals(cluster, EtcdClusterExtension.cluster(name));
            try (Client client = Client.builder().target("cluster://" + name).build()) {
                client.getKVClient().put(KEY, bytes("resolved")).get(30, TimeUnit.SECONDS);
            }
            Member second = cluster.containers().get(1);
            assertEquals("resolved", get(second.clientEndpoint()));
            assertEquals(cluster.peerEndpoints().get(1).getPort(), second.getPeerAddress().getPort());
            assertTrue(second.hasDataDirectoryMounted());
            assertTrue(cluster.log().contains("\"level\":\"debug\""), cluster.log());
            try (var found = Files.newDirectoryStream(Path.of(System.getProperty("java.io.tmpdir")), name + "*")) {
                assertTrue(found.iterator().hasNext());
            }
        }
        assertEquals(null, EtcdClusterExtension.cluster(name));
    }

    @Test
    void aClusterBearsFaults() throws Exception {
        try (EtcdCluster cluster = Etcd.builder().withNodes(3).build()) {
            cluster.start();
            Member a = cluster.members().get(0);
            Member b = cluster.members().get(1);
            Member c = cluster.members().get(2);
            a.kill();
            put(List.of(b.endpoint(), c.endpoint()), "without a");
            a.restart();
            assertEquals("without a", get(a.endpoint()));

            c.pause();
            HttpRequest health = HttpRequest.newBuilder(c.endpoint().resolve("/health")).timeout(Duration.ofMillis(100)).build();
            assertThrows(HttpTimeoutException.class,
                () -> HttpClient.newHttpClient().send(health, HttpResponse.BodyHandlers.ofString()));
            put(List.of(a.endpoint(), b.endpoint()), "without c");
            c.resume();
            assertEquals("without c", get(c.endpoint()));
        }
    }

    @Test
    void whoIsCutOffCatchesUp() throws Exception {
        try (EtcdCluster cluster = Etcd.builder().withNodes(3).withMountedDataDirectory(false).build()) {
            cluster.start();
            List<Member> members = cluster.members();
            cluster.partition(members.subList(0, 2), members.subList(2, 3));
            put(List.of(members.get(0).endpoint()), "without the last");
            cluster.heal();
            assertEquals("without the last", get(members.get(2).endpoint()));
            assertEquals(3, Set.copyOf(cluster.peerEndpoints()).size());
        }
    }

    @Test
    void aLeaseEndsWhenTheLeadersClockSaysSo() throws Exception {
        try (EtcdCluster cluster = Etcd.builder().withNodes(3).withMountedDataDirectory(false).build()) {
            cluster.start();
            try (Client client = Client.builder().endpoints(cluster.clientEndpoints()).build()) {
                long lease = client.getLeaseClient().grant(600).get(30, TimeUnit.SECONDS).getID();
                var leased = PutOption.builder().withLeaseId(lease).build();
                client.getKVClient().put(KEY, bytes("mine"), leased).get(30, TimeUnit.SECONDS);
            }
            cluster.leader().skew(Duration.ofHours(1));
            while (get(cluster.clientEndpoints().get(0)) != null) {
                Thread.sleep(10);
            }
        }
    }

    @Test
    void allMembersInMemoryComeBackWithTheirData() throws Exception {
        try (EtcdCluster cluster = Etcd.builder().withNodes(3).withMountedDataDirectory(false).build()) {
            cluster.start();
            put(cluster.clientEndpoints(), "hello");
            cluster.members().forEach(Member::kill);
            var error = assertThrows(IllegalStateException.class, cluster.members().get(0)::restart);
            assertTrue(error.getMessage().contains("restart several at once"), error.getMessage());
            cluster.restart(cluster.members());
            assertEquals("hello", get(cluster.clientEndpoints().get(2)));
        }
    }

    @Test
    void aWrongFlagIsNamed() {
        EtcdCluster cluster = Etcd.builder().withAdditionalArgs("--no-such-flag").build();
        var error = assertThrows(IllegalStateException.class, cluster::start);
        assertTrue(error.getMessage().contains("not defined: -no-such-flag"), error.getMessage());
        assertThrows(IllegalArgumentException.class, () -> Etcd.builder().withNodes(8).build());
        var missing = Etcd.builder().withProgram(Path.of("/no/such/program")).build();
        assertThrows(RuntimeException.class, missing::start);
    }

    /** A program that ends without closing its cluster. */
    static final class Forgetful {
        public static void main(String[] arguments) {
            Etcd.builder().build().start();
        }
    }

    @Test
    void whatNobodyClosesGoesWithTheJvm(@TempDir Path directory) throws Exception {
        Process forgetful = new ProcessBuilder(Path.of(System.getProperty("java.home"), "bin", "java").toString(),
            "-Djava.io.tmpdir=" + directory, "-cp", System.getProperty("java.class.path"), Forgetful.class.getName())
            .redirectErrorStream(true).start();
        String said = new String(forgetful.getInputStream().readAllBytes(), UTF_8);
        assertEquals(0, forgetful.waitFor(), said);
        try (var left = Files.list(directory)) {
            assertEquals(List.of(), left.collect(Collectors.toList()), said);
        }
    }

    /** Not found by its name: it fails on purpose. */
    static final class Failing {
        @RegisterExtension
        final EtcdClusterExtension own = EtcdClusterExtension.builder().withAdditionalArgs(List.of("--log-level=info")).build();

        @Test
        void fails() {
            throw new AssertionError("on purpose");
        }
    }

    @Test
    void aFailedTestShowsTheLog() {
        PrintStream before = System.err;
        ByteArrayOutputStream shown = new ByteArrayOutputStream();
        System.setErr(new PrintStream(shown, true, UTF_8));
        try {
            EngineTestKit.engine("junit-jupiter").selectors(DiscoverySelectors.selectClass(Failing.class)).execute()
                .testEvents().assertStatistics(tests -> tests.failed(1));
        } finally {
            System.setErr(before);
        }
        assertTrue(shown.toString(UTF_8).contains("ready to serve client requests"), shown.toString(UTF_8));
    }
}
