// The core workloads of YCSB. The sequence is that of io-tokio/cli/src/ycsb.rs, which explains it.

package main

import (
	"math"
	"slices"
	"strconv"
	"sync"
)

const (
	scanRowsMax    = 100
	values         = 1 << 20
	theta          = 0.99
	zetaOfTheta    = -99.423_512_977_728
	scrambledRanks = 10_000_000_000
)

var zetaOfTwo = 1 + math.Pow(0.5, theta)

type kind int

const (
	read kind = iota
	update
	insert
	scan
	readModifyWrite
)

// mix is the percentage of operations that only read, their kind, and that of the others.
type mix struct {
	reads            uint64
	reading, writing kind
}

var mixes = map[string]mix{
	"a": {50, read, update},
	"b": {95, read, update},
	"c": {100, read, update},
	"d": {95, read, insert},
	"e": {95, scan, insert},
	"f": {50, read, readModifyWrite},
}

type generator struct {
	mix
	isLatest  bool
	loaded    uint64
	scrambled zipfian
	text      []byte

	inserts  sync.Mutex
	next     uint64
	inFlight []uint64 // ascending
}

func newGenerator(workload string, loaded, inserted uint64, valueBytes int) *generator {
	text, random := make([]byte, values+valueBytes), splitMix(0)
	for i := range text {
		text[i] = '0' + byte(random.next()>>58)
	}
	return &generator{
		mix:       mixes[workload],
		isLatest:  workload == "d",
		loaded:    loaded,
		scrambled: newZipfian(scrambledRanks),
		text:      text,
		next:      loaded + inserted,
	}
}

// operation draws operation number n.
func (g *generator) operation(n uint64) (drawn kind, record uint64, rows int) {
	random := splitMix(scatter(n))
	drawn = g.writing
	if random.next()%100 < g.reads {
		drawn = g.reading
	}
	if drawn == scan {
		rows = 1 + int(random.next()%scanRowsMax)
	}
	switch {
	case drawn == insert:
		g.inserts.Lock()
		defer g.inserts.Unlock()
		record = g.next
		g.next++
		g.inFlight = append(g.inFlight, record)
	case g.isLatest:
		records := g.records()
		record = records - 1 - newZipfian(records).rank(random.fraction())
	default:
		record = hash(g.scrambled.rank(random.fraction())) % g.loaded
	}
	return drawn, record, rows
}

// acknowledge lets later operations read an inserted record.
func (g *generator) acknowledge(record uint64) {
	g.inserts.Lock()
	defer g.inserts.Unlock()
	g.inFlight = slices.DeleteFunc(g.inFlight, func(it uint64) bool { return it == record })
}

// records returns the number of records before the first that may not exist yet.
func (g *generator) records() uint64 {
	g.inserts.Lock()
	defer g.inserts.Unlock()
	if len(g.inFlight) > 0 {
		return g.inFlight[0]
	}
	return g.next
}

func (g *generator) value(n uint64) []byte {
	return g.text[scatter(n)%values:][:len(g.text)-values]
}

func recordKey(prefix string, record uint64) []byte {
	key := append(make([]byte, 0, len(prefix)+24), prefix...)
	return strconv.AppendUint(append(key, "user"...), hash(record), 10)
}

func hash(number uint64) uint64 {
	sum := uint64(0xcbf2_9ce4_8422_2325)
	for i := range 8 {
		sum = (sum ^ (number >> (8 * i) & 0xff)) * 0x100_0000_01b3
	}
	return min(sum, -sum)
}

type zipfian struct {
	ranks     uint64
	zeta, eta float64
}

// exponent is computed at run time, as in Rust. Go's constants have more digits.
var exponent = func(skew float64) float64 { return 1 - skew }(theta)

func newZipfian(ranks uint64) zipfian {
	zeta := zetaOfTheta + math.Pow(float64(ranks)+0.5, exponent)/exponent
	eta := (1 - math.Pow(2/float64(ranks), exponent)) / (1 - zetaOfTwo/zeta)
	return zipfian{ranks, zeta, eta}
}

func (z zipfian) rank(fraction float64) uint64 {
	switch sum := fraction * z.zeta; {
	case sum < 1:
		return 0
	case sum < zetaOfTwo:
		return 1
	}
	share := math.Pow(1-z.eta*(1-fraction), 1/exponent)
	return min(uint64(float64(z.ranks)*share), z.ranks-1)
}

type splitMix uint64

func (state *splitMix) next() uint64 {
	*state += 0x9e37_79b9_7f4a_7c15
	bits := uint64(*state)
	bits = (bits ^ bits>>30) * 0xbf58_476d_1ce4_e5b9
	bits = (bits ^ bits>>27) * 0x94d0_49bb_1331_11eb
	return bits ^ bits>>31
}

func (state *splitMix) fraction() float64 {
	return float64(state.next()>>11) / (1 << 53)
}

func scatter(n uint64) uint64 {
	random := splitMix(n)
	return random.next()
}
