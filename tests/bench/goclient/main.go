// Command goclient makes exactly-once transfers at the bank example with the Go library. It prints the rate and the
// memory over time as Markdown, and checks that the service executed each call once.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"runtime/metrics"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"lockstep.dev/client/lockstep"
)

var (
	endpoints = flag.String("endpoints", "", "the replicas, separated by commas")
	replicas  = flag.String("pids", "", "the replicas' process ids, separated by commas")
	duration  = flag.Duration("duration", 5*time.Minute, "how long to make calls")
	rate      = flag.Int64("rate", 10_000, "calls per second, or 0 for as many as possible")
	callers   = flag.Int("callers", 256, "the most calls in flight")
	http2     = flag.Bool("http2", false, "use one HTTP/2 connection instead of the library's own transport")
)

const rows = 10

type account struct {
	Account string `json:"account"`
	Balance int64  `json:"balance"`
}

type transfer struct {
	From   string `json:"from"`
	To     string `json:"to"`
	Amount int    `json:"amount"`
}

func main() {
	flag.Parse()
	if *duration < time.Second || *rate < 0 || *callers < 1 {
		log.Fatal("-duration must be at least 1s, -rate at least 0, and -callers at least 1")
	}
	ctx, client := context.Background(), connect()
	from, to := account{rand.Text()[:8], 1e9}, account{rand.Text()[:8], 0}
	check(client.Call(ctx, "open", from, nil))
	check(client.Call(ctx, "open", to, nil))

	var started, completed atomic.Int64
	var group sync.WaitGroup
	start := time.Now()
	for range *callers {
		group.Go(func() {
			for awaitTurn(start, started.Add(1)) {
				var reply struct{ From, To int64 }
				check(client.Call(ctx, "transfer", transfer{from.Account, to.Account, 1}, &reply))
				completed.Add(1)
			}
		})
	}
	report(start, &completed)
	group.Wait()
	calls, seconds := completed.Load(), time.Since(start).Seconds()

	check(client.Query(ctx, "balance", map[string]string{"account": to.Account}, &to))
	if to.Balance != calls {
		log.Fatalf("%d calls succeeded, but the service executed %d", calls, to.Balance)
	}
	fmt.Printf("\n%.0f calls/s for %.0f s. The service executed exactly the %d calls.\n", float64(calls)/seconds, seconds, calls)
}

func connect() *lockstep.Client {
	config := lockstep.Config{Endpoints: strings.Split(*endpoints, ",")}
	if *http2 {
		var protocols http.Protocols
		protocols.SetUnencryptedHTTP2(true)
		config.Transport = &http.Transport{Protocols: &protocols, MaxConnsPerHost: 1}
	}
	client, err := lockstep.New(config)
	check(err)
	return client
}

// awaitTurn waits until a call is due. It returns false if the run is over by then.
func awaitTurn(start time.Time, number int64) bool {
	if *rate > 0 {
		time.Sleep(time.Until(start.Add(min(time.Duration(number)*time.Second/time.Duration(*rate), *duration))))
	}
	return time.Since(start) < *duration
}

func report(start time.Time, completed *atomic.Int64) {
	fmt.Println("| Seconds | Calls/s | Client's live heap (MiB) | Client's RSS (MiB) | Largest replica's RSS (MiB) |")
	fmt.Println("|--:|--:|--:|--:|--:|")
	heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	before, then := int64(0), start
	for row := range time.Duration(rows) {
		time.Sleep(time.Until(start.Add(*duration * (row + 1) / rows)))
		calls, now := completed.Load(), time.Now()
		metrics.Read(heap)
		fmt.Printf("| %.1f | %.0f | %d | %d | %d |\n", now.Sub(start).Seconds(), float64(calls-before)/now.Sub(then).Seconds(),
			heap[0].Value.Uint64()>>20, largestRSS("self")>>20, largestRSS(*replicas)>>20)
		before, then = calls, now
	}
}

func largestRSS(pids string) (bytes int) {
	for pid := range strings.FieldsFuncSeq(pids, func(r rune) bool { return r == ',' }) {
		var size, pages int
		text, err := os.ReadFile("/proc/" + pid + "/statm")
		check(err)
		_, err = fmt.Sscan(string(text), &size, &pages)
		check(err)
		bytes = max(bytes, pages*os.Getpagesize())
	}
	return bytes
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
