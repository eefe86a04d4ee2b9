// Package testserver replaces the package of that name in k8s.io/apiserver, so that its storage tests run on Lockstep.
// The script `run` copies this file into the module.
package testserver

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// servers counts the servers of this process. Each gets a loopback address of its own.
var servers atomic.Int32

// NewTestConfig returns settings for RunEtcd, which reads only the progress interval.
func NewTestConfig(testing.TB) *embed.Config {
	return &embed.Config{}
}

// RunEtcd starts a service of one replica for the duration of a test, and returns its client.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Helper()
	number := servers.Add(1)
	host := fmt.Sprintf("127.29.%d.%d", 1+number/250, 1+number%250)
	server := exec.Command(os.Getenv("LOCKSTEP_SERVE"), host, t.TempDir())
	if config != nil && config.WatchProgressNotifyInterval > 0 {
		interval := config.WatchProgressNotifyInterval.Milliseconds()
		server.Args = append(server.Args, fmt.Sprintf("--etcd-progress-interval=%dms", interval))
	}
	start(t, server)

	endpoints := []string{"http://" + host + ":2379"}
	client, err := kubernetes.New(clientv3.Config{Endpoints: endpoints, DialTimeout: time.Minute, Logger: zap.NewNop()})
	if err != nil {
		t.Fatalf("connecting to %s: %v", host, err)
	}
	t.Cleanup(func() { _ = client.Close() })
	// Some tests count the calls.
	client.KV = storagetesting.NewKVRecorder(client.KV)
	client.Kubernetes = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	return client
}

// start runs a server until the test ends, and waits for the line with which it reports that it is ready.
func start(t testing.TB, server *exec.Cmd) {
	server.Stderr = os.Stderr
	output, err := server.StdoutPipe()
	if err == nil {
		err = server.Start()
	}
	if err != nil {
		t.Fatalf("starting Lockstep: %v", err)
	}
	t.Cleanup(func() {
		_ = server.Process.Signal(syscall.SIGTERM)
		_ = server.Wait()
	})
	if !bufio.NewScanner(output).Scan() {
		t.Fatal("Lockstep ended before it was ready")
	}
}
