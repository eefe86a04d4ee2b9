// The driver of etcd's Go client 3.5.0. The module also pins etcdctl of that release.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var prefix = os.Getenv("PREFIX")

func report(words ...any) { fmt.Print("report: ", fmt.Sprintln(words...)) }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func watch(client *clientv3.Client) {
	var err error
	for response := range client.Watch(context.Background(), os.Getenv("EVENTS")) {
		err = response.Err()
		for _, event := range response.Events {
			report("event", string(event.Kv.Value))
		}
	}
	report("ended watch", err)
}

func keepLease(client *clientv3.Client) {
	lease := must(client.Grant(context.Background(), 30))
	must(client.Put(context.Background(), prefix+"leases/0", "", clientv3.WithLease(lease.ID)))
	for range must(client.KeepAlive(context.Background(), lease.ID)) {
		report("renewed", 0)
	}
	report("ended lease", lease.ID)
}

func lock(client *clientv3.Client) {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(client, concurrency.WithTTL(600))), prefix+"lock")
	if err := mutex.Lock(context.Background()); err != nil {
		report("ended lock", err)
	} else {
		report("locked", mutex.Key())
	}
}

// Each kind of work has its own client, because in this release a call that renews the token fails concurrent ones.
func connect() *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Getenv("ENDPOINTS"), ","),
		Username:  os.Getenv("LOGIN"),
		Password:  os.Getenv("PASSWORD"),
	}))
}

func main() {
	go watch(connect())
	go keepLease(connect())
	go lock(connect())
	client := connect()
	for range time.Tick(time.Second) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		if _, err := client.Put(ctx, prefix+"written", ""); err != nil {
			report("error", err)
		}
		cancel()
	}
}
