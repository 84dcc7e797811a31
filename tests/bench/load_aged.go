// The loads of aged.py, by etcd's client: YCSB A to F, a load like that of Kubernetes, and the churn before them.
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	recordBytes      = 1000
	churnPerSecond   = 1000
	namespaces       = 50
	podsPerNamespace = 100
	podsPerPage      = 50
	scanRangeKeys    = 200
	apiServers       = 3
	theta            = 0.99 // YCSB's skew
)

// aged has no time limit for a call, so that a slow one shows in the figures and does not end the run.
type aged struct {
	client *clientv3.Client
	keys   int
}

func (a aged) do(op clientv3.Op) clientv3.OpResponse {
	answer, err := a.client.Do(context.Background(), op)
	must(err)
	return answer
}

func (a aged) revision() int64 { return a.do(clientv3.OpGet("user")).Get().Header.Revision }

// record is random, so that compression favours neither store.
func record() string {
	bytes := make([]byte, 0, recordBytes)
	for len(bytes) < recordBytes {
		bytes = binary.LittleEndian.AppendUint64(bytes, rand.Uint64())
	}
	return string(bytes)
}

// user scatters consecutive numbers over the key space, as YCSB does.
func user(number int) string { return userAt(place(number)) }

func place(number int) uint64    { return uint64(number) * 0x9E3779B97F4A7C15 }
func userAt(place uint64) string { return fmt.Sprintf("user%020d", place) }

func namespace(number int) string { return fmt.Sprintf("/registry/pods/%02d/", number%namespaces) }
func pod(number int) string       { return fmt.Sprintf("%s%d", namespace(number), number) }

// zipf draws a rank below count, by inverting the continuous form of Zipf's distribution.
func zipf(count int) int {
	low, high := math.Pow(0.5, 1-theta), math.Pow(float64(count)+0.5, 1-theta)
	return min(count-1, int(math.Pow(low+rand.Float64()*(high-low), 1/(1-theta))-0.5))
}

// each calls work with the numbers below count, in order, from several callers.
func each(count, callers int, work func(int)) {
	var next atomic.Int64
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			for number := next.Add(1) - 1; number < int64(count); number = next.Add(1) - 1 {
				work(int(number))
			}
		})
	}
	group.Wait()
}

func (a aged) fill(count int, name func(int) string) {
	each(count/batchSize, 4, func(batch int) {
		puts := make([]clientv3.Op, batchSize)
		for i := range puts {
			puts[i] = clientv3.OpPut(name(batch*batchSize+i), record())
		}
		a.do(clientv3.OpTxn(nil, puts, nil))
	})
}

// churn makes a fixed number of writes, so that both stores end in the same state. Three in five overwrite a
// key. The others create keys among the users and the pods, and delete them a second later.
func (a aged) churn(seconds float64) {
	start, filled, count := time.Now(), a.revision(), int(seconds*churnPerSecond)
	transient := func(number int) string {
		if number%10 == 0 {
			return pod(number/10) + "-job"
		}
		return user(number) + "-session"
	}
	each(count, 64, func(number int) {
		time.Sleep(time.Until(start.Add(time.Duration(number/50*50) * time.Second / churnPerSecond)))
		if number == count/2 {
			a.compact(filled)
		}
		switch number % 5 {
		case 0:
			a.do(clientv3.OpPut(transient(number), record()))
		case 1:
			a.do(clientv3.OpDelete(transient(number - 1 - churnPerSecond)))
		case 2:
			a.do(clientv3.OpPut(user(zipf(a.keys)), record()))
		case 3:
			a.do(clientv3.OpPut(user(rand.IntN(a.keys)), record()))
		case 4:
			a.do(clientv3.OpPut(pod(rand.IntN(namespaces*podsPerNamespace)), record()))
		}
	})
}

func (a aged) compact(revision int64) {
	_, err := a.client.Compact(context.Background(), revision)
	must(err)
}

// read returns the key's revision.
func (a aged) read(key string, options ...clientv3.OpOption) int64 {
	found := a.do(clientv3.OpGet(key, options...)).Get().Kvs
	if len(found) != 1 || len(found[0].Value) != recordBytes {
		log.Fatalf("%s is missing or cut", key)
	}
	return found[0].ModRevision
}

func mix(share float64, often, otherwise func()) func() {
	return func() {
		if rand.Float64() < share {
			often()
		} else {
			otherwise()
		}
	}
}

func (a aged) ycsb(letter string) func() {
	var lock sync.Mutex
	var inserted []string
	popular := func() string { return user(zipf(a.keys)) }
	latest := func() string {
		lock.Lock()
		defer lock.Unlock()
		number := a.keys + len(inserted) - 1 - zipf(a.keys)
		if number < a.keys {
			return user(number)
		}
		return inserted[number-a.keys]
	}
	read := func() { a.read(popular()) }
	update := func() { a.do(clientv3.OpPut(popular(), record())) }
	insert := func() {
		key := user(rand.Int())
		a.do(clientv3.OpPut(key, record()))
		lock.Lock()
		defer lock.Unlock()
		inserted = append(inserted, key)
	}
	// YCSB's scans have no end key. But etcd counts all keys up to the end, and with a million it then stops
	// answering. So a scan's range has about scanRangeKeys keys.
	scan := func() {
		start := place(zipf(a.keys))
		end := start + min(math.MaxUint64/uint64(max(1, a.keys/scanRangeKeys)), math.MaxUint64-start)
		limit := 1 + rand.Int64N(100)
		found := a.do(clientv3.OpGet(userAt(start), clientv3.WithRange(userAt(end)), clientv3.WithLimit(limit))).Get()
		if found.Count == 0 || int64(len(found.Kvs)) != min(limit, found.Count) {
			log.Fatalf("a scan for %d of %d keys returned %d", limit, found.Count, len(found.Kvs))
		}
	}
	modify := func() {
		key := popular()
		a.read(key)
		a.do(clientv3.OpPut(key, record()))
	}
	return map[string]func(){
		"A": mix(0.5, read, update),
		"B": mix(0.95, read, update),
		"C": read,
		"D": mix(0.95, func() { a.read(latest()) }, insert),
		"E": mix(0.95, scan, insert),
		"F": mix(0.5, read, modify),
	}[letter]
}

// kubernetes opens the watches. finish returns when each of them has seen every write.
func (a aged) kubernetes() (call, finish func()) {
	const last = "/registry/last"
	since := a.revision()
	var writes, lease atomic.Int64
	var watchers sync.WaitGroup
	for range apiServers {
		options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(since + 1)}
		watchers.Go(func() {
			var seen int64
			for answer := range a.client.Watch(context.Background(), "/registry/", options...) {
				must(answer.Err())
				for _, event := range answer.Events {
					if string(event.Kv.Key) == last {
						if seen != writes.Load() {
							log.Fatalf("a watch saw %d of %d writes", seen, writes.Load())
						}
						return
					}
					seen++
				}
			}
			log.Fatal("a watch ended early")
		})
	}
	// As in the API server, every write compares the key's revision. Only a create reads nothing if that fails.
	write := func(op clientv3.Op, revision int64) int64 {
		key := string(op.KeyBytes())
		same := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), "=", revision)}
		var otherwise []clientv3.Op
		if revision != 0 {
			otherwise = append(otherwise, clientv3.OpGet(key))
		}
		answer := a.do(clientv3.OpTxn(same, []clientv3.Op{op}, otherwise)).Txn()
		if answer.Succeeded {
			writes.Add(1)
		}
		return answer.Header.Revision
	}
	grant := func() {
		granted, err := a.client.Grant(context.Background(), 3600)
		must(err)
		lease.Store(int64(granted.ID))
	}
	grant()
	call = func() {
		key := pod(rand.IntN(namespaces * podsPerNamespace))
		switch percent := rand.IntN(100); {
		case percent < 40:
			write(clientv3.OpPut(key, record()), a.read(key, clientv3.WithLimit(1)))
		case percent < 70:
			a.read(key, clientv3.WithLimit(1))
		case percent < 84:
			event := fmt.Sprintf("/registry/events/%d", rand.Int())
			write(clientv3.OpPut(event, record(), clientv3.WithLease(clientv3.LeaseID(lease.Load()))), 0)
		case percent < 85:
			grant()
		case percent < 95:
			job := pod(rand.Int())
			write(clientv3.OpDelete(job), write(clientv3.OpPut(job, record()), 0))
		default:
			a.list(namespace(rand.Int()))
		}
	}
	return call, func() {
		a.do(clientv3.OpPut(last, ""))
		watchers.Wait()
	}
}

// list reads all pages at the revision of the first, and checks their counts.
func (a aged) list(prefix string) {
	end, limit := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)), clientv3.WithLimit(podsPerPage)
	page := a.do(clientv3.OpGet(prefix, end, limit)).Get()
	for at := clientv3.WithRev(page.Header.Revision); page.More; {
		left := page.Count - podsPerPage
		page = a.do(clientv3.OpGet(string(page.Kvs[podsPerPage-1].Key)+"\x00", end, limit, at)).Get()
		if page.Count != left || int64(len(page.Kvs)) != min(left, podsPerPage) {
			log.Fatalf("%d keys were left in a list, but a page has %d of %d", left, len(page.Kvs), page.Count)
		}
	}
}

func (a aged) run(kind string, callers int, seconds float64) {
	call, finish := a.ycsb(kind), func() {}
	switch kind {
	case "age":
		a.fill(a.keys, user)
		a.fill(namespaces*podsPerNamespace, pod)
		a.churn(seconds)
		return
	case "Kubernetes":
		call, finish = a.kubernetes()
	}
	// Connects to the servers before the clock starts.
	for range 3 * len(a.client.Endpoints()) {
		a.revision()
	}
	start := time.Now()
	durations := measure(func() error { call(); return nil }, callers, seconds)
	finish()
	report(durations, 1, start)
}
