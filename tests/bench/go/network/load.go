package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	callTimeout = 10 * time.Second
	// Calls that end during the warm-up count only if they fail.
	warmUp = 2 * time.Second
)

type results struct {
	sync.Mutex
	millis    []float64
	errors    int
	lastError error
}

// load prints the rate, the median, the p99, the errors and the elections as cells of a table.
func load(args []string) error {
	flags := flag.NewFlagSet("load", flag.ExitOnError)
	endpoint := flags.String("endpoint", "", "address of a member")
	role := flags.Bool("role", false, "only make one put, and print whether the member is leader or follower")
	rate := flags.Int("rate", 0, "calls per second; 0 selects a closed loop")
	inFlight := flags.Int("in-flight", 1, "calls in the closed loop")
	size := flags.Int("size", 256, "bytes of a value")
	read := flags.Bool("read", false, "make linearizable gets instead of puts")
	duration := flags.Duration("for", 5*time.Second, "length of the measurement")
	_ = flags.Parse(args)

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	random := make([]byte, *size)
	_, _ = rand.Read(random)
	value := string(random)
	call := func() error {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		key := fmt.Sprint(mathrand.IntN(1000))
		operation := clientv3.OpPut(key, value)
		if *read {
			operation = clientv3.OpGet(key)
		}
		_, err := client.Do(ctx, operation)
		return err
	}
	status := func() (*clientv3.StatusResponse, error) {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		return client.Status(ctx, *endpoint)
	}
	if *role {
		if err := call(); err != nil {
			return err
		}
	}
	before, err := status()
	if err != nil {
		return err
	}
	if *role {
		fmt.Println(map[bool]string{true: "leader", false: "follower"}[before.Leader == before.Header.MemberId])
		return nil
	}
	seen := measure(call, *rate, *inFlight, *duration)
	after, err := status()
	if err != nil {
		return err
	}
	if seen.lastError != nil {
		fmt.Fprintln(os.Stderr, "last error:", seen.lastError)
	}
	fmt.Printf("%.1f | %s | %s | %d | %d\n", float64(len(seen.millis))/duration.Seconds(),
		seen.percentile(50), seen.percentile(99), seen.errors, after.RaftTerm-before.RaftTerm)
	return nil
}

func measure(call func() error, rate, inFlight int, duration time.Duration) *results {
	var seen results
	var calls sync.WaitGroup
	start := time.Now().Add(warmUp)
	end := start.Add(duration)
	record := func() {
		began := time.Now()
		err := call()
		now := time.Now()
		seen.Lock()
		defer seen.Unlock()
		if err != nil {
			seen.errors, seen.lastError = seen.errors+1, err
		} else if now.After(start) && now.Before(end) {
			seen.millis = append(seen.millis, 1000*now.Sub(began).Seconds())
		}
	}
	if rate > 0 {
		mean := float64(time.Second) / float64(rate)
		for due := time.Now(); due.Before(end); due = due.Add(time.Duration(mean * mathrand.ExpFloat64())) {
			time.Sleep(time.Until(due))
			calls.Go(record)
		}
	} else {
		for range inFlight {
			calls.Go(func() {
				for time.Now().Before(end) {
					record()
				}
			})
		}
	}
	calls.Wait()
	slices.Sort(seen.millis)
	return &seen
}

func (r *results) percentile(percent int) string {
	if len(r.millis) == 0 {
		return "–"
	}
	return fmt.Sprintf("%.0f", r.millis[len(r.millis)*percent/100])
}
