// The callers of crowds.py. A crowd gathers, acts and leaves: it prints a line after each of the first two
// steps, and reads one before the next. It fails at the first call that does not succeed.
package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	timeout      = 5 * time.Minute
	prefix       = "user/k/"
	eventCount   = 300
	messageCount = 30
	listedCount  = 1000
	sharedCount  = 100 // connections, where callers share them
	renewalCount = 2
)

var (
	address = flag.String("address", "", "HOST:PORT")
	count   = flag.Int("count", 0, "the size of the crowd")
	caFile  = flag.String("ca", "", "use TLS, and trust this authority")
	login   = flag.String("user", "", "NAME:PASSWORD")

	user, password string
	tlsConfig      *tls.Config
	ctx            = context.Background()
	value          = strings.Repeat("x", 64)
	input          = bufio.NewScanner(os.Stdin)
)

// Each function gathers a crowd, and returns the function that lets it act.
var crowds = map[string]func() func(){
	"etcd/watches": etcdWatches, "etcd/lists": etcdLists, "etcd/ranges": etcdRanges, "etcd/mutex": etcdMutex,
	"etcd/connects": etcdConnects, "etcd/gets": etcdGets, "etcd/leases": etcdLeases,
	"http/watches": httpWatches, "http/lists": httpLists, "http/mutex": httpLock, "http/polls": httpPolls,
	"http/ranges": httpRanges, "http/connects": httpConnects, "http/gets": httpGets, "http/leases": httpLeases,
	"redis/watches": redisMessages, "redis/lists": redisLists, "redis/mutex": redisToken, "redis/polls": redisPops,
	"redis/connects": redisConnects, "redis/gets": redisGets, "redis/leases": redisExpiries,
}

func main() {
	flag.Parse()
	user, password, _ = strings.Cut(*login, ":")
	if *caFile != "" {
		tlsConfig = must(transport.TLSInfo{TrustedCAFile: *caFile}.ClientConfig())
	}
	time.AfterFunc(timeout, func() { log.Fatal("the crowd was not served within ", timeout) })
	if flag.Arg(0) == "bystander" {
		bystander(flag.Arg(1), flag.Arg(2))
		return
	}
	act := crowds[flag.Arg(0)]()
	fmt.Println(0)
	input.Scan()
	start := time.Now()
	act()
	fmt.Println(time.Since(start).Seconds())
	input.Scan()
}

// bystander holds leases and writes. It answers each line with its longest wait since the last, and its lost leases.
func bystander(api, etcdAddress string) {
	client := connectEtcdAt(etcdAddress)
	write := func() bool {
		_, err := client.Put(ctx, "user/bystander", value)
		return err == nil
	}
	switch api {
	case "http":
		l := dial()
		write = func() bool {
			response := must(http.ReadResponse(l.request("PUT", "/v1/kv/bystander", "", value).reader, nil))
			return response.Body.Close() == nil && response.StatusCode < 300
		}
	case "redis":
		l := connectRedis(0)
		write = func() bool { return must(l.send("SET", "bystander", value).reader.ReadString('\n'))[0] == '+' }
	}
	var lost atomic.Int64
	for range 10 {
		renewals := must(client.KeepAlive(ctx, must(client.Grant(ctx, 3)).ID))
		go func() {
			for range renewals {
			}
			lost.Add(1)
		}()
	}
	asked := make(chan bool)
	go func() {
		for input.Scan() {
			asked <- true
		}
		os.Exit(0)
	}()
	for longest := 0.0; ; {
		start := time.Now()
		for !write() {
		}
		longest = max(longest, time.Since(start).Seconds())
		select {
		case <-asked:
			fmt.Printf("[%f, %d]\n", longest, lost.Load())
			longest = 0
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// ---- etcd ----

func connectEtcd(int) *clientv3.Client { return connectEtcdAt(*address) }

func connectEtcdAt(address string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints: []string{address}, DialTimeout: timeout, Logger: zap.NewNop(),
		TLS: tlsConfig, Username: user, Password: password,
	}))
}

func fillEtcd(keyCount, clientCount int) []*clientv3.Client {
	client := connectEtcd(0)
	gather(keyCount, func(i int) any { return must(client.Put(ctx, key(i), value)) })
	return gather(clientCount, func(i int) *clientv3.Client {
		each := connectEtcd(i)
		must(each.Get(ctx, key(0)))
		return each
	})
}

func etcdWatches() func() {
	clients := fillEtcd(eventCount, sharedCount)
	watches := gather(*count, func(i int) clientv3.WatchChan {
		watch := clients[i%sharedCount].Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		created := <-watch
		must(0, created.Err())
		return watch
	})
	return func() {
		go func() { must(clients[0].Delete(ctx, prefix, clientv3.WithPrefix())) }()
		together(func(i int) { expect(len((<-watches[i]).Events), eventCount) })
	}
}

func etcdLists() func() {
	clients := fillEtcd(listedCount, sharedCount)
	return all(func(i int) {
		expect(len(must(clients[i%sharedCount].Get(ctx, prefix, clientv3.WithPrefix())).Kvs), listedCount)
	})
}

func etcdRanges() func() {
	clients := fillEtcd(listedCount+*count, sharedCount)
	return all(func(i int) {
		expect(len(must(clients[i%sharedCount].Get(ctx, key(i), clientv3.WithRange(key(i+listedCount)))).Kvs), listedCount)
	})
}

func etcdMutex() func() {
	clients := fillEtcd(0, sharedCount)
	mutexes := gather(*count, func(i int) *concurrency.Mutex {
		return concurrency.NewMutex(must(concurrency.NewSession(clients[i%sharedCount])), "user/mutex")
	})
	return all(func(i int) {
		must(0, mutexes[i].Lock(ctx))
		must(0, mutexes[i].Unlock(ctx))
	})
}

func etcdConnects() func() {
	fillEtcd(1, 0)
	return all(func(i int) { expect(must(connectEtcd(i).Get(ctx, key(0))).Count, 1) })
}

func etcdGets() func() {
	clients := fillEtcd(1, *count)
	return all(func(i int) { expect(must(clients[i].Get(ctx, key(0))).Count, 1) })
}

// The client renews a lease at once, and then after each third of its time to live.
func etcdLeases() func() {
	clients := fillEtcd(0, sharedCount)
	return all(func(i int) {
		client := clients[i%sharedCount]
		renewals := must(client.KeepAlive(ctx, must(client.Grant(ctx, 30)).ID))
		for range renewalCount {
			if <-renewals == nil {
				log.Fatal("the crowd has lost a lease")
			}
		}
	})
}

// ---- HTTP ----

func (l link) request(method, target, headers, body string) link {
	if password != "" {
		headers += "Authorization: Bearer " + password + "\r\n"
	}
	if method == "POST" {
		headers += "Content-Type: application/json\r\n"
	}
	const form = "%s %s HTTP/1.1\r\nHost: %s\r\n%sContent-Length: %d\r\n\r\n%s"
	must(fmt.Fprintf(l, form, method, target, *address, headers, len(body), body))
	return l
}

func (l link) response() *http.Response {
	response := must(http.ReadResponse(l.reader, nil))
	if response.StatusCode >= 300 {
		log.Fatalf("%s: %s", response.Status, must(io.ReadAll(response.Body)))
	}
	return response
}

func (l link) call(method, target, body string) []byte {
	return must(io.ReadAll(l.request(method, target, "", body).response().Body))
}

func (l link) post(target, body string) (answer struct{ Lease, Token string }) {
	must(0, json.Unmarshal(l.call("POST", target, body), &answer))
	return answer
}

func fillHTTP(keyCount, linkCount int) []link {
	puts := gather(keyCount, func(i int) string { return fmt.Sprintf(`{"op":"put","key":%q,"value":%q}`, key(i), value) })
	dial().post("/v1/batch", `{"ops":[`+strings.Join(puts, ",")+`]}`)
	return gather(linkCount, func(int) link { return httpGet(dial()) })
}

func httpGet(l link) link {
	expect(string(l.call("GET", "/v1/kv/"+key(0), "")), value)
	return l
}

func httpWatches() func() {
	links := fillHTTP(eventCount, *count)
	watches := gather(*count, func(i int) *bufio.Reader {
		return bufio.NewReader(links[i].request("GET", "/v1/watch?prefix="+prefix, "", "").response().Body)
	})
	return func() {
		go dial().call("DELETE", "/v1/kv?confirm=*&prefix="+prefix, "")
		together(func(i int) {
			for seen := 0; seen < eventCount; {
				if bytes.HasPrefix(must(watches[i].ReadSlice('\n')), []byte(`{"type":"delete"`)) {
					seen++
				}
			}
		})
	}
}

func httpLists() func() {
	links := fillHTTP(listedCount, *count)
	return all(func(i int) {
		page := links[i].request("GET", "/v1/kv?limit=1000&prefix="+prefix, "KV-Timeout: 60s\r\n", "").response()
		expect(bytes.Count(must(io.ReadAll(page.Body)), []byte(value)), listedCount)
	})
}

func httpRanges() func() {
	links := fillHTTP(listedCount+*count, *count)
	return all(func(i int) {
		target := "/v1/kv?limit=1000&start=" + key(i) + "&end=" + key(i+listedCount)
		page := links[i].request("GET", target, "KV-Timeout: 60s\r\n", "").response()
		expect(bytes.Count(must(io.ReadAll(page.Body)), []byte(value)), listedCount)
	})
}

func httpLock() func() {
	links := fillHTTP(1, *count)
	return all(func(i int) {
		held := links[i].post("/v1/locks/mutex", `{"ttl":"60s","wait":"60s"}`)
		links[i].call("DELETE", "/v1/locks/mutex/"+held.Token, "")
	})
}

func httpPolls() func() {
	links, target := fillHTTP(1, *count), "/v1/kv/"+key(0)
	unchanged := "If-None-Match: " + dial().request("GET", target, "", "").response().Header.Get("ETag") + "\r\n"
	gather(*count, func(i int) link { return links[i].request("GET", target+"?wait=60s", unchanged, "") })
	return func() {
		go dial().call("PUT", target, "new")
		together(func(i int) { expect(string(must(io.ReadAll(links[i].response().Body))), "new") })
	}
}

func httpConnects() func() {
	fillHTTP(1, 0)
	links := make([]link, *count)
	return all(func(i int) { links[i] = httpGet(dial()) })
}

func httpGets() func() {
	links := fillHTTP(1, *count)
	return all(func(i int) { httpGet(links[i]) })
}

func httpLeases() func() {
	links := fillHTTP(1, *count)
	return all(func(i int) {
		lease := links[i].post("/v1/leases", `{"ttl":"30s"}`).Lease
		keepRenewing(func() { links[i].call("PUT", "/v1/leases/"+lease+"/keepalive", "") })
	})
}

// ---- Redis ----

func (l link) send(words ...string) link {
	command := fmt.Appendf(nil, "*%d\r\n", len(words))
	for _, word := range words {
		command = fmt.Appendf(command, "$%d\r\n%s\r\n", len(word), word)
	}
	must(l.Write(command))
	return l
}

// reply reads one reply, and returns its length or its number. An error or a nil fails.
func (l link) reply() int {
	line := must(l.reader.ReadString('\n'))
	number, _ := strconv.Atoi(strings.TrimSpace(line[1:]))
	switch {
	case line[0] == '-' || number < 0:
		log.Fatal(line)
	case line[0] == '$':
		must(l.reader.Discard(number + 2))
	case line[0] == '*':
		for range number {
			l.reply()
		}
	}
	return number
}

func connectRedis(int) link {
	l, greeting := dial(), []string{"PING"}
	if password != "" {
		greeting = []string{"AUTH", user, password}
	}
	l.send(greeting...).reply()
	return l
}

func redisMessages() func() {
	links, publisher := gather(*count, connectRedis), connectRedis(0)
	gather(*count, func(i int) int { return links[i].send("SUBSCRIBE", "news").reply() })
	return func() {
		for range messageCount {
			publisher.send("PUBLISH", "news", value)
		}
		together(func(i int) {
			for range messageCount {
				expect(links[i].reply(), 3)
			}
		})
		publisher.reply()
	}
}

func redisLists() func() {
	links, command := gather(*count, connectRedis), []string{"HSET", "hash"}
	for i := range listedCount {
		command = append(command, key(i), value)
	}
	links[0].send(command...).reply()
	return all(func(i int) { expect(links[i].send("HGETALL", "hash").reply(), 2*listedCount) })
}

func redisToken() func() {
	links := gather(*count, connectRedis)
	links[0].send("RPUSH", "mutex", "token").reply()
	return all(func(i int) {
		links[i].send("BLPOP", "mutex", "0").reply()
		links[i].send("RPUSH", "mutex", "token").reply()
	})
}

func redisPops() func() {
	links := gather(*count, func(i int) link { return connectRedis(i).send("BLPOP", "jobs", "0") })
	return func() {
		go connectRedis(0).send(append([]string{"RPUSH", "jobs"}, gather(*count, key)...)...).reply()
		together(func(i int) { expect(links[i].reply(), 2) })
	}
}

func redisConnects() func() {
	connectRedis(0).send("SET", key(0), value).reply()
	links := make([]link, *count)
	return all(func(i int) {
		links[i] = connectRedis(i)
		expect(links[i].send("GET", key(0)).reply(), len(value))
	})
}

func redisGets() func() {
	links := gather(*count, connectRedis)
	links[0].send("SET", key(0), value).reply()
	return all(func(i int) { expect(links[i].send("GET", key(0)).reply(), len(value)) })
}

func redisExpiries() func() {
	links := gather(*count, connectRedis)
	return all(func(i int) {
		links[i].send("SET", key(i), value, "EX", "30").reply()
		keepRenewing(func() { expect(links[i].send("EXPIRE", key(i), "30").reply(), 1) })
	})
}

// ---- for all ports ----

type link struct {
	net.Conn
	reader *bufio.Reader
}

func dial() link {
	var connection net.Conn
	if tlsConfig == nil {
		connection = must(net.Dial("tcp", *address))
	} else {
		connection = must(tls.Dial("tcp", *address, tlsConfig))
	}
	return link{connection, bufio.NewReader(connection)}
}

func key(i int) string { return fmt.Sprintf("%s%05d", prefix, i) }

func keepRenewing(renew func()) {
	renew()
	for range renewalCount - 1 {
		time.Sleep(10 * time.Second)
		renew()
	}
}

// gather returns the results of `total` calls, of which `sharedCount` run at a time.
func gather[T any](total int, call func(int) T) []T {
	results := make([]T, total)
	var group sync.WaitGroup
	for first := range sharedCount {
		group.Go(func() {
			for i := first; i < total; i += sharedCount {
				results[i] = call(i)
			}
		})
	}
	group.Wait()
	return results
}

func together(call func(int)) {
	var group sync.WaitGroup
	for i := range *count {
		group.Go(func() { call(i) })
	}
	group.Wait()
}

func all(call func(int)) func() { return func() { together(call) } }

func expect[T comparable](got, wanted T) {
	if got != wanted {
		log.Fatalf("got %v instead of %v", got, wanted)
	}
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
