package kelson;

import io.grpc.Attributes;
import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.Status;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;

/** Resolves the target {@code cluster://NAME} to the members of a running cluster. gRPC loads it as a service. */
public final class EtcdClusterResolverProvider extends NameResolverProvider {
    @Override
    protected boolean isAvailable() {
        return true;
    }

    /** The lowest priority, so that gRPC's default scheme and jetcd's own resolver are unaffected. */
    @Override
    protected int priority() {
        return 0;
    }

    @Override
    public String getDefaultScheme() {
        return "cluster";
    }

    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
        boolean isCluster = getDefaultScheme().equals(target.getScheme()) && target.getAuthority() != null;
        return isCluster ? new Resolver(target.getAuthority()) : null;
    }

    private static final class Resolver extends NameResolver {
        private final String name;
        private Listener listener;

        Resolver(String name) {
            this.name = name;
        }

        @Override
        public String getServiceAuthority() {
            return name;
        }

        @Override
        public void start(Listener listener) {
            this.listener = listener;
            refresh();
        }

        @Override
        public void refresh() {
            EtcdCluster cluster = EtcdCluster.named(name);
            if (cluster == null) {
                listener.onError(Status.UNAVAILABLE.withDescription("no running cluster is named " + name));
                return;
            }
            List<EquivalentAddressGroup> addresses = new ArrayList<>();
            for (Member member : cluster.members()) {
                addresses.add(new EquivalentAddressGroup(member.getClientAddress()));
            }
            listener.onAddresses(addresses, Attributes.EMPTY);
        }

        @Override
        public void shutdown() {
            // The resolver holds no resources.
        }
    }
}
