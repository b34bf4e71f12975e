// Package envtest runs controller-runtime's envtest on kelson and on etcd. See README.md.
package envtest

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/go-logr/logr"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log"
)

// timeout replaces envtest's defaults, which are too short for a busy machine.
const timeout = 2 * time.Minute

var rounds = flag.Int("rounds", 1, "number of runs on each store")

// sample holds the measurements of one run.
type sample struct {
	storeStartMillis int64
	totalStartMillis int64
	startedKiB       int64
	peakKiB          int64
}

// TestEnvtest runs the workload on the binaries in $KELSON and $ETCD, alternating between them,
// and prints the median measurements.
func TestEnvtest(t *testing.T) {
	if *rounds < 1 {
		t.Fatal("-rounds must be at least 1")
	}
	log.SetLogger(logr.Discard()) // Without a logger, controller-runtime prints a stack trace.
	stores := []string{"kelson", "etcd"}
	samples := map[string][]sample{}
	for range *rounds {
		for _, store := range stores {
			t.Run(store, func(t *testing.T) {
				variable := strings.ToUpper(store)
				if !filepath.IsAbs(os.Getenv(variable)) {
					t.Fatalf("set %s to the absolute path of the %s binary", variable, store)
				}
				samples[store] = append(samples[store], run(t, os.Getenv(variable)))
			})
		}
	}
	fmt.Println("| Store | Store start | Environment start | Store RSS after start | Store peak RSS |")
	fmt.Println("|---|---|---|---|---|")
	for _, store := range stores {
		if runs := samples[store]; len(runs) > 0 {
			fmt.Printf("| %s | %d ms | %d ms | %d MiB | %d MiB |\n", store,
				median(runs, func(s sample) int64 { return s.storeStartMillis }),
				median(runs, func(s sample) int64 { return s.totalStartMillis }),
				median(runs, func(s sample) int64 { return s.startedKiB })/1024,
				median(runs, func(s sample) int64 { return s.peakKiB })/1024)
		}
	}
}

func run(t *testing.T, binary string) (result sample) {
	t.Setenv("TEST_ASSET_ETCD", binary) // The documented switch.

	// Environment.Start does not time its steps, so start the store alone first.
	store := &envtest.Etcd{StartTimeout: timeout, StopTimeout: timeout}
	began := time.Now()
	must(t, store.Start())
	result.storeStartMillis = time.Since(began).Milliseconds()
	must(t, store.Stop())

	environment := &envtest.Environment{
		UseExistingCluster:       new(bool), // Ignores $USE_EXISTING_CLUSTER.
		CRDInstallOptions:        envtest.CRDInstallOptions{Paths: []string{"widgets.yaml"}, MaxTime: timeout},
		ErrorIfCRDPathMissing:    true,
		ControlPlaneStartTimeout: timeout,
		ControlPlaneStopTimeout:  timeout,
	}
	t.Cleanup(func() { must(t, environment.Stop()) })
	began = time.Now()
	config, err := environment.Start()
	must(t, err)
	result.totalStartMillis = time.Since(began).Milliseconds()

	process, arguments := findStore(t, environment.ControlPlane.Etcd.DataDir)
	// envtest passes --unsafe-no-fsync only if it finds the flag in the output of --help.
	if arguments[0] != binary || !slices.Contains(arguments, "--unsafe-no-fsync=true") {
		t.Fatalf("envtest ran %q, want %s with --unsafe-no-fsync=true", arguments, binary)
	}
	result.startedKiB = memoryKiB(t, process, "VmRSS")
	runWorkload(t, config)
	result.peakKiB = memoryKiB(t, process, "VmHWM")
	return result
}

// findStore returns the /proc directory and the arguments of the process that uses dataDir.
// envtest does not expose its process IDs.
func findStore(t *testing.T, dataDir string) (string, []string) {
	files, err := filepath.Glob("/proc/[0-9]*/cmdline")
	must(t, err)
	for _, file := range files {
		line, err := os.ReadFile(file)
		if err != nil {
			continue // The process has exited.
		}
		if arguments := strings.Split(string(line), "\x00"); slices.Contains(arguments, "--data-dir="+dataDir) {
			return filepath.Dir(file), arguments
		}
	}
	t.Fatalf("no process uses %s", dataDir)
	return "", nil
}

func memoryKiB(t *testing.T, process, field string) int64 {
	status, err := os.ReadFile(filepath.Join(process, "status"))
	must(t, err)
	match := regexp.MustCompile(field + `:\s*(\d+) kB`).FindSubmatch(status)
	if match == nil {
		t.Fatalf("%s/status has no %s", process, field)
	}
	size, err := strconv.ParseInt(string(match[1]), 10, 64)
	must(t, err)
	return size
}

func median(samples []sample, field func(sample) int64) int64 {
	sorted := slices.SortedFunc(slices.Values(samples), func(a, b sample) int {
		return cmp.Compare(field(a), field(b))
	})
	return field(sorted[len(sorted)/2])
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
