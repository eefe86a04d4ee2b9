package main

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// A group is the processes, the data directory and the log of one benchmark.
type group struct {
	name, data string
	log        *os.File
	user       *syscall.Credential
	stopSignal syscall.Signal
	mutex      sync.Mutex
	servers    []*exec.Cmd
	// wrapper returns the words that precede the command of a server.
	wrapper func() []string
	cgroups []string
}

func newGroup(name string) *group {
	return &group{
		name:       name,
		data:       must(os.MkdirTemp(*work, "data-")),
		log:        must(os.Create(filepath.Join(*work, name+".log"))),
		stopSignal: syscall.SIGKILL,
		wrapper:    func() []string { return nil },
	}
}

func (g *group) command(program string, arguments ...string) *exec.Cmd {
	command := exec.Command(program, arguments...)
	command.Dir, command.Stdout, command.Stderr = g.data, g.log, g.log
	command.SysProcAttr = &syscall.SysProcAttr{Credential: g.user, Pdeathsig: g.stopSignal}
	// The caller's settings must not redirect or reconfigure anything.
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool {
		return strings.HasPrefix(entry, "LOCKSTEP_") || strings.HasPrefix(entry, "PG")
	})
	return command
}

// run waits for a command.
func (g *group) run(program string, arguments ...string) {
	command := g.command(program, arguments...)
	if err := command.Run(); err != nil {
		panic(fmt.Errorf("%s: %w", command, err))
	}
}

func (g *group) start(program string, arguments ...string) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	words := slices.Concat(g.wrapper(), []string{program}, arguments)
	command := g.command(words[0], words[1:]...)
	check(command.Start())
	g.servers = append(g.servers, command)
}

// stop keeps the lock, so that nothing starts afterwards.
func (g *group) stop() {
	g.mutex.Lock()
	for _, server := range slices.Backward(g.servers) {
		server.Process.Signal(g.stopSignal)
		server.Wait()
	}
	os.RemoveAll(g.data)
	for _, cgroup := range g.cgroups {
		os.Remove(cgroup)
	}
}

func (g *group) pids() (pids []string) {
	for _, server := range g.servers {
		pids = append(pids, strconv.Itoa(server.Process.Pid))
	}
	return pids
}

// await repeats an attempt until it succeeds or a server has ended.
func (g *group) await(what string, limit time.Duration, attempt func() bool) {
	for started := time.Now(); !attempt(); time.Sleep(min(5*time.Millisecond+time.Since(started)/20, time.Second/10)) {
		if slices.ContainsFunc(g.pids(), func(pid string) bool { return stat(pid)[0] == "Z" }) {
			panic("a server ended before " + what)
		}
		if time.Since(started) > limit {
			panic("timed out before " + what)
		}
	}
}

// cpu returns the user and system time of each server and its descendants, including those that have ended.
func (g *group) cpu() []time.Duration {
	children, times := map[string][]string{}, map[string]time.Duration{}
	for _, path := range must(filepath.Glob("/proc/[0-9]*")) {
		pid := filepath.Base(path)
		if fields := stat(pid); len(fields) > 0 {
			children[fields[1]], times[pid] = append(children[fields[1]], pid), ticks(fields[11:15]...)
		}
	}
	totals := make([]time.Duration, len(g.servers))
	for index, pid := range g.pids() {
		for queue := []string{pid}; len(queue) > 0; queue = append(queue[1:], children[queue[0]]...) {
			totals[index] += times[queue[0]]
		}
	}
	return totals
}

func ownCPU() time.Duration { return ticks(stat("self")[11:13]...) }

// idleCPU returns the time for which the machine's cores were idle or waited for the disk.
func idleCPU() time.Duration {
	return ticks(strings.Fields(string(must(os.ReadFile("/proc/stat"))))[4:6]...)
}

// stat returns the fields of a process after its name, or none if it is gone.
func stat(pid string) []string {
	text, _ := os.ReadFile("/proc/" + pid + "/stat")
	return strings.Fields(string(text[bytes.LastIndexByte(text, ')')+1:]))
}

func ticks(fields ...string) (total time.Duration) {
	for _, field := range fields {
		total += time.Duration(must(strconv.Atoi(field))) * 10 * time.Millisecond
	}
	return total
}

// cached returns a directory that outlasts the run, which build makes anew whenever the stamp changes.
func cached(name string, stamp []byte, build func(directory string)) string {
	directory := filepath.Join(*work, name)
	if old, _ := os.ReadFile(directory + "/stamp"); !bytes.Equal(old, stamp) {
		check(os.RemoveAll(directory))
		check(os.Mkdir(directory, 0o755))
		build(directory)
		check(os.WriteFile(directory+"/stamp", stamp, 0o644))
	}
	return directory
}

func source(path string) []byte { return must(os.ReadFile(filepath.Join(*ledgers, path))) }
