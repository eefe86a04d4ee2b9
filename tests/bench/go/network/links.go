package main

import (
	"bytes"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// A link drops a packet that would wait longer than this, as a router with a full queue does.
const queueTime = 100 * time.Millisecond

// Host N has the device tN and the address 10.77.0.N.
var subnet = []byte{10, 77, 0}

type packet struct {
	due  time.Time
	data []byte
}

// A link is one direction between two hosts.
type link struct {
	busyUntil time.Time
	inTransit chan packet
}

// links forwards packets in user space, because not every kernel has netem. It returns only after an error.
func links(args []string) error {
	var hosts, roundTripMs, mbit int
	if _, err := fmt.Sscan(strings.Join(args, " "), &hosts, &roundTripMs, &mbit); err != nil || mbit < 1 {
		return fmt.Errorf("expected HOSTS ROUND_TRIP_MS MBIT, got %q", args)
	}
	var devices []int
	for host := range hosts {
		device, err := openTun(fmt.Sprint("t", host+1))
		if err != nil {
			return fmt.Errorf("cannot create a tun device: %w", err)
		}
		devices = append(devices, device)
	}
	failed := make(chan error)
	for _, device := range devices {
		go func() { failed <- forward(device, devices, time.Duration(roundTripMs)*time.Millisecond/2, mbit) }()
	}
	return <-failed
}

func openTun(name string) (int, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return 0, err
	}
	device, err := unix.Open("/dev/net/tun", unix.O_RDWR, 0)
	if err != nil {
		return 0, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	return device, unix.IoctlIfreq(device, unix.TUNSETIFF, request)
}

// forward carries one host's packets to the others, and drops those for any other address.
func forward(from int, devices []int, delay time.Duration, mbit int) error {
	outgoing := map[byte]*link{}
	for index, device := range devices {
		inTransit := make(chan packet, 1<<16)
		outgoing[byte(index+1)] = &link{inTransit: inTransit}
		go func() {
			for next := range inTransit {
				time.Sleep(time.Until(next.due))
				_, _ = unix.Write(device, next.data) // A device that is down loses the packet.
			}
		}()
	}
	buffer := make([]byte, 1<<16)
	for {
		size, err := unix.Read(from, buffer)
		if err != nil && err != unix.EINTR {
			return err
		}
		to, now := outgoing[buffer[19]], time.Now()
		isForHost := size >= 20 && buffer[0]>>4 == 4 && bytes.HasPrefix(buffer[16:], subnet) && to != nil
		if !isForHost || to.busyUntil.Sub(now) > queueTime {
			continue
		}
		transmission := time.Duration(8*size) * time.Microsecond / time.Duration(mbit)
		to.busyUntil = now.Add(max(to.busyUntil.Sub(now), 0) + transmission)
		to.inTransit <- packet{to.busyUntil.Add(delay), bytes.Clone(buffer[:size])}
	}
}
