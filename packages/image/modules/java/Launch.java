// jetcd's launcher, with kelson's image in ETCD_IMAGE. ../test.sh runs it.

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.launcher.Etcd;
import io.etcd.jetcd.launcher.EtcdCluster;
import java.net.URI;

public class Launch {
  public static void main(String[] arguments) throws Exception {
    use("one member", Etcd.builder());
    use("three members", Etcd.builder().withNodes(3));
    use("the image's user, and nothing mounted", Etcd.builder().withMountedDataDirectory(false).withUser("1001"));
    use("a user whom the image does not know", Etcd.builder().withMountedDataDirectory(false).withUser("4242"));
  }

  /** Writes at the first member, and reads at each. */
  static void use(String name, Etcd.Builder builder) throws Exception {
    ByteSequence key = ByteSequence.from("greeting", UTF_8);
    ByteSequence value = ByteSequence.from("hello", UTF_8);
    try (EtcdCluster cluster = builder.build()) {
      cluster.start();
      try (Client client = Client.builder().endpoints(cluster.clientEndpoints().get(0)).build()) {
        client.getKVClient().put(key, value).get(30, SECONDS);
      }
      for (URI endpoint : cluster.clientEndpoints()) {
        try (Client client = Client.builder().endpoints(endpoint).build()) {
          ByteSequence got = client.getKVClient().get(key).get(30, SECONDS).getKvs().get(0).getValue();
          if (!got.equals(value)) {
            throw new AssertionError(endpoint + " has " + got);
          }
        }
      }
    }
    System.out.println("ok " + name);
  }
}
