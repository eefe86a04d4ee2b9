package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	queriesPerStream = 10
	// Each subscription has a show of its own, after those that the unrelated writes change.
	firstWatchedShow = writtenSeats / seatsPerShow
	delaysPerRound   = 20
	// What a replica with a limit of 1 GiB sets aside for its clients.
	clientMemory = 1 << 30 / 3
)

// An update is an event of a subscription, or the failure of its stream.
type update struct {
	ID     string
	Result seatPage
	Error  any
	at     time.Time
}

type subscribers struct {
	clients []*httpClient
	updates chan update
}

func measureSubscriptions(g *group) {
	count := *streams * queriesPerStream
	s := startSeats(g, 0, 3, true, writtenSeats+count*seatsPerShow, seatsPerShow, fmt.Sprint("--client-memory-bytes=", clientMemory))
	s.writeFor(*period / 2)
	var without, with, idle, loaded []float64
	price := seatsPerShow
	for range *rounds {
		without = append(without, s.writeFor(*period))
		all := subscribe(s.leader)
		with = append(with, s.writeFor(*period))
		probe := func() (delays []float64) {
			c := must(dial(s.leader))
			defer c.close()
			for range delaysPerRound {
				price++
				delays = append(delays, all.delay(c, firstWatchedShow+rand.IntN(count), price))
			}
			return delays
		}
		idle = append(idle, probe()...)
		s.writeWhile(func() { loaded = append(loaded, probe()...) })
		for _, c := range all.clients {
			c.close()
		}
		g.await("the subscriptions ended", requestTimeout, func() bool { return s.connections() <= 1 })
	}
	none, many := median(without), median(with)
	printRow(fmt.Sprintf("Rate of unrelated writes, with %d subscriptions against none", count),
		fmt.Sprintf("%.0f/s, %.0f/s", many, none), verdict(many/none, 0.9, many/none >= 0.9))
	printRow("Milliseconds from sending a write until its subscriber hears", "", atMost(median(idle), 50))
	printRow("The same during the unrelated writes", "", atMost(median(loaded), 50))
	printRow("Peak resident MiB of a replica with these subscriptions", "", atMost(g.peakMemory(), 1024))
}

// connections returns the number of the leader's clients.
func (s *seatService) connections() int {
	response := must(http.Get("http://" + address(10*slices.Index(s.members, s.leader)+2) + "/metrics"))
	defer response.Body.Close()
	_, rest, _ := strings.Cut(string(must(io.ReadAll(response.Body))), "\nlockstep_client_connections ")
	return must(strconv.Atoi(strings.Fields(rest)[0]))
}

// subscribe opens all streams at one replica, and waits for the first result of each query.
func subscribe(host string) *subscribers {
	// No reader blocks when its stream is closed.
	all := &subscribers{updates: make(chan update, *streams*(queriesPerStream+1))}
	for stream := range *streams {
		queries := object{}
		for i := range queriesPerStream {
			show := firstWatchedShow + stream*queriesPerStream + i
			queries[strconv.Itoa(show)] = object{"free": object{"show": show, "from": 0}}
		}
		c := must(dial(host))
		response := must(c.request("/v1/subscribe", "", queries))
		if response.StatusCode != http.StatusOK {
			panic(fmt.Errorf("stream %d: %s: %s", stream, response.Status, must(io.ReadAll(response.Body))))
		}
		check(c.connection.SetDeadline(time.Time{}))
		all.clients = append(all.clients, c)
		go all.read(response.Body)
	}
	for range *streams * queriesPerStream {
		all.next()
	}
	return all
}

func (all *subscribers) read(body io.Reader) {
	lines := bufio.NewScanner(body)
	for lines.Scan() {
		if data, ok := strings.CutPrefix(lines.Text(), "data: "); ok {
			u := update{at: time.Now()}
			if err := json.Unmarshal([]byte(data), &u); err != nil || len(u.Result.Seats) != seatsPerShow {
				u.Error = data
			}
			all.updates <- u
		}
	}
	all.updates <- update{Error: fmt.Sprint("the stream has ended: ", lines.Err())}
}

func (all *subscribers) next() update {
	select {
	case u := <-all.updates:
		if u.Error != nil {
			panic(fmt.Errorf("a subscription failed: %v", u.Error))
		}
		return u
	case <-time.After(requestTimeout):
		panic("no subscriber has heard anything")
	}
}

// delay gives a seat the highest price so far, and returns the milliseconds until the subscriber of its show hears that.
// No other subscriber may have heard anything.
func (all *subscribers) delay(c *httpClient, show, price int) float64 {
	started := time.Now()
	c.offer(show, 0, price)
	u := all.next()
	if u.ID != strconv.Itoa(show) || u.Result.Seats[seatsPerShow-1] != (seat{show, price}) {
		panic(fmt.Errorf("the price %d in show %d led to the update %v", price, show, u))
	}
	return u.at.Sub(started).Seconds() * 1e3
}
