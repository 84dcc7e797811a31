// One load for all stores, from the same kind of client: etcd by its own client (gRPC), kvstore by net/http.
// load.py builds and runs it. It prints one line of JSON, and fails at the first call that does not succeed.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	batchSize = 100
	timeout   = 10 * time.Second
)

var (
	value  = strings.Repeat("x", 64)
	caFile = flag.String("ca", "", "makes etcd's client use TLS, and trust this authority")
	login  = flag.String("user", "", "NAME:PASSWORD, for etcd's client")
)

type store interface {
	put(key string) error
	get(key string) error
	putAll(keys []string) error
}

type etcd struct{ client *clientv3.Client }

func (e etcd) do(op clientv3.Op) (clientv3.OpResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return e.client.Do(ctx, op)
}

func (e etcd) put(key string) error {
	_, err := e.do(clientv3.OpPut(key, value))
	return err
}

func (e etcd) get(key string) error {
	answer, err := e.do(clientv3.OpGet(key))
	if err == nil && answer.Get().Count != 1 {
		err = fmt.Errorf("%s is missing", key)
	}
	return err
}

// etcd has no batch of independent operations, so this is a transaction.
func (e etcd) putAll(keys []string) error {
	puts := make([]clientv3.Op, len(keys))
	for i, key := range keys {
		puts[i] = clientv3.OpPut(key, value)
	}
	_, err := e.do(clientv3.OpTxn(nil, puts, nil))
	return err
}

type kvstore struct {
	client *http.Client
	url    string
}

func (k kvstore) do(method, path string, body io.Reader, into io.Writer) error {
	request, err := http.NewRequest(method, k.url+path, body)
	if err != nil {
		return err
	}
	if method == "POST" {
		request.Header.Set("Content-Type", "application/json")
	}
	answer, err := k.client.Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if _, err = io.Copy(into, answer.Body); err == nil && answer.StatusCode >= 300 {
		err = fmt.Errorf("%s %s: status %d", method, path, answer.StatusCode)
	}
	return err
}

func (k kvstore) put(key string) error {
	return k.do("PUT", "/v1/kv/"+key, strings.NewReader(value), io.Discard)
}

func (k kvstore) get(key string) error {
	return k.do("GET", "/v1/kv/"+key, nil, io.Discard)
}

func (k kvstore) putAll(keys []string) error {
	puts := make([]string, len(keys))
	for i, key := range keys {
		puts[i] = `{"op":"put","key":"` + key + `","value":"` + value + `"}`
	}
	var answer bytes.Buffer
	err := k.do("POST", "/v1/batch", strings.NewReader(`{"ops":[`+strings.Join(puts, ",")+`]}`), &answer)
	if err == nil && bytes.Count(answer.Bytes(), []byte(`"revision"`)) != len(keys) {
		err = fmt.Errorf("a put of a batch failed: %.300s", answer.String())
	}
	return err
}

func connect(api, address string, callers int) store {
	if api == "redis" {
		return connectRedis(address, callers)
	}
	if api != "etcd" {
		transport := &http.Transport{MaxIdleConnsPerHost: callers, DisableCompression: true}
		return kvstore{&http.Client{Timeout: timeout, Transport: transport}, "http://" + address}
	}
	config := clientv3.Config{Endpoints: strings.Split(address, ","), DialTimeout: timeout}
	config.Username, config.Password, _ = strings.Cut(*login, ":")
	if *caFile != "" {
		tls, err := transport.TLSInfo{TrustedCAFile: *caFile}.ClientConfig()
		must(err)
		config.TLS = tls
	}
	client, err := clientv3.New(config)
	must(err)
	return etcd{client}
}

// measure lets each caller make one call after another, and returns their sorted durations in milliseconds.
func measure(call func() error, callers int, seconds float64) []float64 {
	durations := make([][]float64, callers)
	var group sync.WaitGroup
	start := time.Now()
	for caller := range callers {
		group.Go(func() {
			for time.Since(start).Seconds() < seconds {
				sent := time.Now()
				must(call())
				durations[caller] = append(durations[caller], time.Since(sent).Seconds()*1000)
			}
		})
	}
	group.Wait()
	return slices.Sorted(slices.Values(slices.Concat(durations...)))
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	api := flag.String("api", "kvstore", "kvstore, etcd, redis, or aged for load_aged.go")
	address := flag.String("address", "", "HOST:PORT")
	kind := flag.String("kind", "put", "put, get, batch, paced, offer, burst, keepalive, fill to write every key once, or one of load_redis.go")
	callers := flag.Int("callers", 64, "calls at the same time")
	keyCount := flag.Int("keys", 100_000, "a multiple of 100")
	seconds := flag.Float64("seconds", 3, "length of the run")
	flag.Parse()
	if *kind == "paced" {
		paced(strings.Split(*address, ","), *keyCount, *seconds)
		return
	}
	if *kind == "offer" {
		offer(*api, *address, *callers, *keyCount, *pacedRate, *pacedBytes, *seconds)
		return
	}
	if *kind == "burst" {
		burst(*api, *address, *callers, *pacedBytes, *seconds)
		return
	}
	if *kind == "keepalive" {
		keepAlive(*address, *pacedRate, *seconds)
		return
	}
	if *api == "aged" {
		aged{connect("etcd", *address, *callers).(etcd).client, *keyCount}.run(*kind, *callers, *seconds)
		return
	}

	target := connect(*api, *address, *callers)
	keys := make([]string, *keyCount)
	for i := range keys {
		keys[i] = fmt.Sprintf("key%08d", i)
	}
	rand.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	batches := slices.Collect(slices.Chunk(keys, batchSize))

	call, operations := func() error { return target.put(keys[rand.IntN(len(keys))]) }, 1
	switch *kind {
	case "fill":
		for _, batch := range batches {
			must(target.putAll(batch))
		}
		return
	case "get":
		call = func() error { return target.get(keys[rand.IntN(len(keys))]) }
	case "batch":
		call, operations = func() error { return target.putAll(batches[rand.IntN(len(batches))]) }, batchSize
	case "put":
	default:
		call, operations = target.(redis).callOf(*kind, keys)
	}
	start := time.Now()
	report(measure(call, *callers, *seconds), operations, start)
}

func report(durations []float64, operations int, start time.Time) {
	count := len(durations)
	must(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"operations": count * operations,
		"seconds":    time.Since(start).Seconds(),
		"p50_ms":     durations[count/2],
		"p99_ms":     durations[count*99/100],
	}))
}
