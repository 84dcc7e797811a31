// etcd's load in faults_compare.py. It makes the same calls as `Ours.call` there.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	pacedRate  = flag.Int("rate", 40, "paced: calls that begin each second")
	pacedBytes = flag.Int("bytes", 4096, "paced: size of a value")
)

// paced prints, for each call, its seconds and whether it succeeded.
func paced(endpoints []string, keyCount int, seconds float64) {
	// gRPC allows no keep-alive more often than every 10 s.
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: time.Second, Logger: zap.NewNop(),
	})
	must(err)
	content := make([]byte, *pacedBytes)
	for i := range content {
		content[i] = byte(rand.Uint32())
	}
	calls := make([][2]any, int(seconds*float64(*pacedRate)))
	var group sync.WaitGroup
	start := time.Now()
	for number := range calls {
		due := start.Add(time.Duration(number) * time.Second / time.Duration(*pacedRate))
		time.Sleep(time.Until(due))
		key := fmt.Sprintf("key%d", rand.IntN(keyCount))
		op := clientv3.OpGet(key)
		if number%2 == 0 {
			op = clientv3.OpPut(key, string(content))
		}
		group.Go(func() {
			succeeded := retried(client, op)
			calls[number] = [2]any{time.Since(due).Seconds(), succeeded}
		})
	}
	group.Wait()
	must(json.NewEncoder(os.Stdout).Encode(calls))
}

// retried gives the attempts the times that kvstore's client does. A member without a leader refuses at once.
func retried(client *clientv3.Client, op clientv3.Op) bool {
	whole, cancel := context.WithTimeout(clientv3.WithRequireLeader(context.Background()), 5*time.Second)
	defer cancel()
	for timeouts := 0; whole.Err() == nil; {
		attempt, cancel := context.WithTimeout(whole, time.Second<<max(0, timeouts-1))
		_, err := client.Do(attempt, op)
		timedOut := attempt.Err() != nil
		cancel()
		switch {
		case err == nil:
			return true
		case timedOut:
			timeouts++
		default:
			time.Sleep(rand.N(50 * time.Millisecond))
		}
	}
	return false
}
