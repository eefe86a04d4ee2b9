package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

var (
	history = flag.Int("history", 0, "compare the Rust ledger when empty and with so many MiB of transfers, as the quota counts")
	memory  = flag.Int("memory", 512, "the MiB of each replica's cgroup, with -history")
)

const (
	// The size that the quota counts for a record of history.rs, and the records of one call.
	recordBytes, recordsPerCall = 262, 1000
	// A ledger with a history is measured for longer, so that it writes and merges many runs.
	historyPeriods = 10
	historyGoal    = 0.8
)

func measureHistory() {
	var empty, full []float64
	var slowest float64
	for range *rounds {
		run("rust", func(g *group) {
			g.limitMemory(*memory)
			s, m := startLockstep(g), newModel()
			m.point(g, s, "uniform", 64, *period/2)
			empty = append(empty, m.point(g, s, "uniform", 256, *period).rate)
		})
	}
	run("rust", func(g *group) {
		g.limitMemory(*memory)
		s, m := startWithHistory(g), newModel()
		m.point(g, s, "uniform", 64, *period/2)
		for range *rounds {
			found := m.point(g, s, "uniform", 256, historyPeriods**period)
			log.Printf("with the history: %+v", found)
			full, slowest = append(full, found.rate), max(slowest, found.p99)
		}
	})
	printHeader("Transfers a second when empty", fmt.Sprintf("With %d MiB of history", *history), "Ratio (goal)", "Its p99, ms")
	fmt.Printf("| %.0f | %.0f | %.2f (%.1f) | %.0f |\n", median(empty), median(full), median(full)/median(empty), historyGoal, slowest)
}

// startWithHistory fills a service through another machine, and then upgrades it to the ledger.
func startWithHistory(g *group) system {
	ledger := project(g)
	members := startReplicas(g, buildProject(g, "history", "rust", source("history.rs")), 0, 3)
	fill := func(first, size int) error {
		return call(members[0], "/v1/call/fill", object{"first": first, "size": size}, new(any))
	}
	g.await("the code answered", compileTimeout, func() bool { return fill(0, 0) == nil })
	const loaders = 4
	started, records := time.Now(), *history<<20/recordBytes
	inParallel(loaders, func(loader int) {
		for first := loader * recordsPerCall; first < records; first += loaders * recordsPerCall {
			g.await("a part of the history was stored", requestTimeout, func() bool { return fill(first, recordsPerCall) == nil })
		}
	})
	log.Printf("stored %d transfers in %s", records, time.Since(started).Round(time.Second))
	g.run(lockstep, append([]string{"machine", "upload", ledger + "/ledger.wasm"}, adminOptions(members, 0)...)...)
	// The ids of the history are lower, and counting them would take minutes.
	return openAccounts(g, members, "transfer/01")
}

// limitMemory gives each further server a cgroup of its own, which counts its page cache too.
func (g *group) limitMemory(mebibytes int) {
	parent, limit := "/sys/fs/cgroup", "memory.max"
	for line := range strings.Lines(string(must(os.ReadFile("/proc/self/cgroup")))) {
		if _, own, isVersion1 := strings.Cut(strings.TrimSpace(line), ":memory:"); isVersion1 {
			parent, limit = filepath.Join(parent, "memory", own), "memory.limit_in_bytes"
		}
	}
	g.wrapper = func() []string {
		cgroup := must(os.MkdirTemp(parent, "lockstep-ledger-"))
		g.cgroups = append(g.cgroups, cgroup)
		check(os.WriteFile(filepath.Join(cgroup, limit), []byte(strconv.Itoa(mebibytes<<20)), 0))
		return []string{"sh", "-ec", `echo $$ >"$0/cgroup.procs"; exec "$@"`, cgroup}
	}
}
