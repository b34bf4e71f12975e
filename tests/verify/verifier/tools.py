"""The tools that suites need, and the commands that install them."""

from .suite import Tool

ETCD_VERSION = "3.7.5"
KUBERNETES_VERSION = "1.34.3"

ROOT = Tool("root privileges", '[ "$(id -u)" = 0 ]')
FUSE = Tool("FUSE", "[ -w /dev/fuse ]")
CARGO = Tool("Cargo", "cargo --version")
RUSTUP = Tool("rustup", "hash rustup")
GO = Tool("Go 1.27", "hash go; (echo go1.27; go env GOVERSION) | sort --check --version-sort")
MAVEN = Tool(
    "Maven 3.10 with Java 25",
    """hash mvn javac; (echo javac 25; javac --version) | sort --check --version-sort
        (echo 3.10; mvn --quiet --batch-mode --version) | sort --check --version-sort""",
)
MICROMAMBA = Tool("micromamba", "hash micromamba")
APT = Tool("apt with root or passwordless sudo", 'hash apt-get; [ "$(id -u)" = 0 ] || sudo -n true')


def debian(name: str, packages: str, check: str) -> Tool:
    apt = '$([ "$(id -u)" = 0 ] || echo sudo -n) env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300'
    install = f"{apt} update; {apt} install --yes --no-install-recommends --no-upgrade {packages}"
    return Tool(name, check, install, (APT,))


def conda(name: str, packages: str, programs: str, check: str) -> Tool:
    """Links only `programs` into $TOOLS/bin, so that dependencies do not shadow the host's tools."""
    install = f"""prefix="$TOOLS/conda/{name.lower()}"
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge {packages}
        mkdir -p "$TOOLS/bin"
        for program in {programs}; do ln -sf "$prefix/bin/$program" "$TOOLS/bin/"; done"""
    return Tool(name, check, install, (MICROMAMBA,))


CC = debian("a C toolchain", "build-essential", "hash cc readelf strip")
CURL = debian("curl", "curl", "hash curl")
PROCPS = debian("procps", "procps", "hash ps")
PYYAML = debian("PyYAML", "python3-yaml", "/usr/bin/python3 -c 'import yaml'")
OPENSSL = debian("OpenSSL", "openssl", "hash openssl")
VENV = debian("Python's venv module", "python3-venv", "python3 -c 'import ensurepip'")
NETWORK = debian("network tools", "iproute2 nftables util-linux", "hash ip tc nft unshare nsenter setpriv")
NAMESPACES = Tool(
    "network and PID namespaces",
    'unshare $([ "$(id -u)" = 0 ] || echo --map-root-user) --net --pid --fork --mount-proc true',
)
FAKETIME = debian("libfaketime", "libfaketime", "ls /usr/lib/*/faketime/libfaketime.so.1")
CHROMIUM = debian("Chromium", "chromium", "hash chromium")
SYSTEMD = debian("systemd-analyze", "systemd", "hash systemd-analyze")
DOCKER = debian("Docker", "docker.io iptables", "hash docker dockerd iptables")
QEMU = debian("QEMU", "qemu-user-static", "hash qemu-aarch64-static")
GROFF = debian("groff", "groff-base", "hash groff")
# Patroni runs as the postgres user, which may be unable to read a venv in another home directory.
PATRONI = debian(
    "Patroni",
    "patroni python3-etcd postgresql",
    "/usr/bin/python3 -c 'import etcd, patroni, yaml'; ls /usr/lib/postgresql/*/bin/initdb",
)
# Prepares `apt download` into an empty directory. Private package lists need no root.
PRIVATE_APT = """mkdir -p "$TOOLS" "$TMPDIR"/{lists/partial,packages}; cd "$TMPDIR/packages"
    apt() { apt-get -o "Dir::State::lists=$TMPDIR/lists" -o "Dir::Cache=$TMPDIR" "$@"; }
    apt update"""
IMAGE_PACKAGES = Tool(
    "the image's Debian packages",
    'for name in busybox-static ca-certificates; do dpkg-deb -c "$TOOLS/image-packages/$name"_* >/dev/null; done',
    f"""{PRIVATE_APT}; apt download busybox-static ca-certificates
        rm -rf "$TOOLS/image-packages"; mv "$PWD" "$TOOLS/image-packages" """,
)
# Installing the package would start a Prometheus server. Newer distributions package promtool alone.
PROMTOOL = Tool(
    "promtool",
    "promtool --version",
    f"""{PRIVATE_APT}; apt download promtool || apt download prometheus
        dpkg-deb --extract ./*.deb files; install -D files/usr/bin/promtool "$TOOLS/bin/promtool" """,
)

NODE = conda("Node", "nodejs=26", "node npm npx", "hash npm; (echo v26; node -v) | sort --check --version-sort")
KUSTOMIZE = conda("kustomize", "kustomize=5.8", "kustomize", "kustomize version")
KUBERNETES = conda(
    "Kubernetes",
    f"kubernetes-server={KUBERNETES_VERSION} kubernetes-client={KUBERNETES_VERSION}",
    "kubeadm kubectl kube-controller-manager kube-scheduler kube-apiserver",
    f'[ -x "$KUBE_BIN/kubeadm" ] && "$KUBE_BIN/kube-apiserver" --version | grep -F v{KUBERNETES_VERSION}',
)
# build.sh keeps cached programs of any version.
LATEST_KUBERNETES = Tool(
    "Kubernetes 1.38.0",
    install='"$(tests/external/kubernetes/build.sh)/kube-apiserver" --version | grep -F v1.38.0',
    needs=(GO,),
)

# Existing programs are kept, because $KELSON_PEERS may name a directory that the user maintains.
ETCD = Tool(
    f"etcd {ETCD_VERSION}",
    f"""for query in 'etcd --version' 'etcdctl version' 'etcdutl version'; do
        "$PEERS"/$query | grep -i 'version: {ETCD_VERSION}$'; done""",
    """for pair in server:etcd etcdctl:etcdctl etcdutl:etcdutl; do
        program="$PEERS/${pair#*:}"
        if [ -e "$program" ]; then continue; fi
        go -C tests/verify/etcd build -ldflags '-s -w' -o "$program.new" "go.etcd.io/etcd/${pair%:*}/v3"
        mv "$program.new" "$program"; done""",
    (GO,),
)
ETCD_TESTS = Tool("etcd's tests", install='tests/external/etcd-e2e/build.sh "${E2E_CACHE:-}"', needs=(GO,))
ENVTEST = Tool("envtest", install='go -C tests/external/envtest test -c -o "$TMPDIR/test"', needs=(GO,))
OBJECT_STORES = Tool(
    "moto and Azurite", install="tests/external/stores/run.sh install_s3 install_az", needs=(VENV, NODE)
)
MUTANTS = Tool(
    "kelson with mutants",
    install='cargo build --features mutants --target-dir "$TARGET_DIR/mutants"',
    needs=(CARGO, CC),
)
MUSL = debian("musl's C compiler", "musl-tools", "hash musl-gcc")
STATIC_BUILD = Tool(
    "a static debug build",
    install='target=$(uname -m)-unknown-linux-musl; rustup target add "$target"; '
    'TARGET_CC=musl-gcc cargo build --locked --bin kelson --target "$target" --target-dir "$TARGET_DIR"',
    needs=(RUSTUP, CC, MUSL),
)
# build.sh expects Cargo's output in the checkout's own target directory.
RELEASE_PACKAGES = Tool(
    "the release packages",
    install="env -u CARGO_TARGET_DIR packages/release/build.sh",
    needs=(RUSTUP, CC, VENV, GO, NODE, MAVEN),
)


def harness(program: str) -> Tool:
    # Naming both packages gives their dependencies the same features, so that they are compiled once.
    install = f"""cargo build --release --manifest-path jepsen/Cargo.toml -p jepsen -p sim --bin {program} \\
            --target-dir "$TARGET_DIR"
        install -D "$TARGET_DIR/release/{program}" "$HARNESS/{program}" """
    return Tool(program, install=install, needs=(CARGO, CC))


JEPSEN = harness("jepsen")
SIM = harness("sim")
HARNESS_TEST_COMMAND = "cargo test --manifest-path jepsen/Cargo.toml --workspace"
HARNESS_TESTS = Tool("the harness's tests", install=f"{HARNESS_TEST_COMMAND} --no-run", needs=(CARGO, CC))


def cargo_test(target: str) -> Tool:
    return Tool(f"the {target} test", install=f"cargo test --test {target} --no-run", needs=(CARGO, CC))


def release(commit: str) -> Tool:
    return Tool(f"release {commit}", install=f"tests/upgrade/build-release {commit}", needs=(CARGO, CC))


def old_etcd(version: str) -> Tool:
    # `go install` rejects etcd's module because of its replace directives.
    install = f"""cd "$TMPDIR"; mkdir module; cd module; go mod init old-etcd
        go get go.etcd.io/etcd/server/v3@v{version}
        go build -mod=mod -o "$TOOLS/etcd-{version}" go.etcd.io/etcd/server/v3"""
    return Tool(f"etcd {version}", f'"$TOOLS/etcd-{version}" --version | grep -F {version}', install, (GO,))
