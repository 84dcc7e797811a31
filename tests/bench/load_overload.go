// Loads at a fixed rate, for overload.py and keepalives.py, and the burst of burst.py.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

var putDeadline = time.Second

// closesEach makes every put open a connection of its own.
var closesEach bool

// atRate calls `start` perS times a second, however long the calls that it starts take.
func atRate(perS int, seconds float64, start func(number int)) {
	began := time.Now()
	for number := range int(float64(perS) * seconds) {
		time.Sleep(time.Until(began.Add(time.Duration(number) * time.Second / time.Duration(perS))))
		start(number)
	}
}

const batchPuts, transactionPuts = 200, 8

var batches sync.Map

// batchOf returns a batch of puts with a TTL, whose keys begin with the prefix. It counts as one put.
func batchOf(prefix string, value []byte) []byte {
	if known, ok := batches.Load(prefix); ok {
		return known.([]byte)
	}
	body := []byte(`{"ops":[`)
	for i := range batchPuts {
		body = fmt.Appendf(body, `{"op":"put","key":"%s/%d","value":"%s","ttl":3600},`, prefix, i, value)
	}
	body = append(body[:len(body)-1], "]}"...)
	batches.Store(prefix, body)
	return body
}

// transactionOf returns a transaction of puts on keys that nobody else writes. It counts as one put.
func transactionOf(value []byte) []byte {
	body := []byte(`{"then":[`)
	for range transactionPuts {
		body = fmt.Appendf(body, `{"op":"put","key":"%x","value":"%s"},`, rand.Uint32(), value)
	}
	return append(body[:len(body)-1], "]}"...)
}

// plainPutter puts on a connection of its own, and replaces that after a timeout, as client libraries do.
func plainPutter(api, address string, value []byte) func(key string) error {
	var connection net.Conn
	var reader *bufio.Reader
	exchange := func(key string) (isDone bool, err error) {
		request := net.Buffers{nil, value}
		if api == "redis" {
			request[0] = fmt.Appendf(nil, "*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n", len(key), key, len(value))
			request = append(request, []byte("\r\n"))
		} else if api == "batches" {
			request[1] = batchOf(key, value)
			head := "POST /v1/batch HTTP/1.1\r\nHost: %s\r\nKV-Timeout: %dms\r\nContent-Length: %d\r\n\r\n"
			request[0] = fmt.Appendf(nil, head, address, putDeadline.Milliseconds(), len(request[1]))
		} else if api == "transactions" {
			request[1] = transactionOf(value)
			head := "POST /v1/txn HTTP/1.1\r\nHost: %s\r\nKV-Timeout: %dms\r\nContent-Length: %d\r\n\r\n"
			request[0] = fmt.Appendf(nil, head, address, putDeadline.Milliseconds(), len(request[1]))
		} else {
			head := "PUT /v1/kv/%s HTTP/1.1\r\nHost: %s\r\nKV-Timeout: %dms\r\nContent-Length: %d\r\n\r\n"
			request[0] = fmt.Appendf(nil, head, key, address, putDeadline.Milliseconds(), len(value))
		}
		if _, err = request.WriteTo(connection); err != nil {
			return false, err
		}
		if api == "redis" {
			line, err := reader.ReadString('\n')
			return line == "+OK\r\n", err
		}
		answer, err := http.ReadResponse(reader, nil)
		if err != nil {
			return false, err
		}
		if api == "batches" {
			results, err := io.ReadAll(answer.Body)
			return bytes.Count(results, []byte(`"revision"`)) == batchPuts, err
		}
		_, err = io.Copy(io.Discard, answer.Body)
		return answer.StatusCode < 300, err
	}
	return func(key string) (err error) {
		deadline := time.Now().Add(putDeadline)
		if connection == nil {
			if connection, err = net.DialTimeout("tcp", address, putDeadline); err != nil {
				return err
			}
			reader = bufio.NewReader(connection)
		}
		must(connection.SetDeadline(deadline))
		isDone, err := exchange(key)
		if err != nil || closesEach {
			connection.Close()
			connection = nil
		}
		if err == nil && !isDone {
			err = errors.New("refused")
		}
		return err
	}
}

// grpcPutter puts on one connection, and may be shared. etcd's own client would log every call that fails.
func grpcPutter(address string, value []byte) func(key string) error {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(err)
	client := pb.NewKVClient(connection)
	return func(key string) error {
		ctx, cancel := context.WithTimeout(context.Background(), putDeadline)
		defer cancel()
		_, err := client.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
		return err
	}
}

// burst has each caller put one random value at the same moment. Ten callers of etcd share a connection.
func burst(api, address string, callers, valueBytes int, seconds float64) {
	putDeadline = time.Duration(seconds * float64(time.Second))
	value := make([]byte, valueBytes)
	for i := range value {
		value[i] = byte(rand.Uint32())
	}
	var done, refused, late atomic.Int64
	var group sync.WaitGroup
	var shared func(string) error
	for number := range callers {
		put := plainPutter(api, address, value)
		if api == "etcd" {
			if number%10 == 0 {
				shared = grpcPutter(address, value)
			}
			put = shared
		}
		group.Go(func() {
			sent := time.Now()
			if put(fmt.Sprint("file", number)) == nil {
				done.Add(1)
			} else if time.Since(sent) < putDeadline {
				refused.Add(1)
			} else {
				late.Add(1)
			}
		})
	}
	group.Wait()
	must(json.NewEncoder(os.Stdout).Encode([]int64{done.Load(), refused.Load(), late.Load()}))
}

// offer starts perS puts a second, and holds back those that find all callers busy. If perS is 0, each caller
// makes one put after another.
func offer(api, address string, callers, keyCount, perS, valueBytes int, seconds float64) {
	if api == "giving-up" {
		api, closesEach = "batches", true
	}
	value := []byte(strings.Repeat("x", valueBytes))
	newPutter := func() func(string) error { return plainPutter(api, address, value) }
	if api == "etcd" {
		put := grpcPutter(address, value)
		newPutter = func() func(string) error { return put }
	}
	idle := make(chan func(string) error, callers)
	for range callers {
		idle <- newPutter()
	}
	var inTime, refused, late, heldBack, spent atomic.Int64
	var group sync.WaitGroup
	start := func(put func(string) error) {
		group.Go(func() {
			sent := time.Now()
			err := put(fmt.Sprint("key", rand.IntN(keyCount)))
			took := time.Since(sent)
			spent.Add(took.Microseconds())
			if took >= putDeadline {
				late.Add(1)
			} else if err != nil {
				refused.Add(1)
			} else {
				inTime.Add(1)
			}
			idle <- put
		})
	}
	began := time.Now()
	for perS == 0 && time.Since(began).Seconds() < seconds {
		start(<-idle)
	}
	atRate(perS, seconds, func(int) {
		select {
		case put := <-idle:
			start(put)
		default:
			heldBack.Add(1)
		}
	})
	group.Wait()
	must(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"in_time_per_s": float64(inTime.Load()) / time.Since(began).Seconds(),
		"refused":       refused.Load(),
		"late":          late.Load(),
		"held_back":     heldBack.Load(),
		"mean_ms":       float64(spent.Load()) / 1000 / float64(inTime.Load()+refused.Load()+late.Load()),
	}))
}

// keepAlive renews ten leases in turns on one stream, evenly spaced in time.
func keepAlive(address string, perS int, seconds float64) {
	client, ctx := connect("etcd", address, 1).(etcd).client, context.Background()
	var ids [10]int64
	for i := range ids {
		lease, err := client.Grant(ctx, 60)
		must(err)
		ids[i] = int64(lease.ID)
	}
	stream, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx)
	must(err)
	go atRate(perS, seconds, func(number int) {
		must(stream.Send(&pb.LeaseKeepAliveRequest{ID: ids[number%len(ids)]}))
	})
	for range int(float64(perS) * seconds) {
		answer, err := stream.Recv()
		must(err)
		if answer.TTL <= 0 {
			must(errors.New("a lease has ended"))
		}
	}
}
