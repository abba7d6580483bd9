// A fixed rate of calls, as in benches/compare/rate.rs.

package main

import (
	"math"
	"sync"
	"syscall"
	"time"
)

// repeatAtRate returns the time from the planned start of each operation to its end.
func repeatAtRate(operate func(n int), callers int, duration time.Duration, perSecond float64) []time.Duration {
	times := make([]time.Duration, int(math.Ceil(perSecond*duration.Seconds())))
	due := make(chan int, len(times))
	began := time.Now()
	startOf := func(n int) time.Time {
		return began.Add(time.Duration(float64(n) / perSecond * float64(time.Second)))
	}
	var running sync.WaitGroup
	for range callers {
		running.Go(func() {
			for n := range due {
				operate(n)
				times[n] = time.Since(startOf(n))
			}
		})
	}
	for n := range times {
		sleepUntil(startOf(n))
		due <- n
	}
	close(due)
	running.Wait()
	return times
}

// sleepUntil sleeps in the kernel. The runtime's timers are up to a millisecond late, which would
// count as latency.
func sleepUntil(end time.Time) {
	for left := time.Until(end); left > 0; left = time.Until(end) {
		timeout := syscall.NsecToTimeval(left.Nanoseconds())
		// A signal ends the sleep early, and the loop repeats it.
		syscall.Select(0, nil, nil, nil, &timeout)
	}
}
