// Runs the recipes of etcd's Go client at the one member in its argument, and prints what each has seen.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/ordering"
)

const rounds = 50

var (
	ctx    = clientv3.WithRequireLeader(context.Background())
	client = must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:]}))
)

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func read(kv clientv3.KV, key string, options ...clientv3.OpOption) (value string) {
	for _, found := range must(kv.Get(ctx, key, options...)).Kvs {
		value = string(found.Value)
	}
	return value
}

func plusOne(text string) string {
	number, _ := strconv.Atoi(text)
	return strconv.Itoa(number + 1)
}

// report prints in how many rounds a recipe has seen what it should.
func report(name string, isRight func(round string) bool) {
	count := 0
	for round := range rounds {
		if isRight(strconv.Itoa(round + 1)) {
			count++
		}
	}
	fmt.Println(name, count)
}

func stm(name string, isolation concurrency.Isolation) {
	for range rounds {
		increment := func(stm concurrency.STM) error { stm.Put(name, plusOne(stm.Get(name))); return nil }
		must(concurrency.NewSTM(client, increment, concurrency.WithIsolation(isolation)))
	}
	fmt.Println(name, read(client, name))
}

func naming() {
	manager := must(endpoints.NewManager(client, "service"))
	report("naming", func(round string) bool {
		lease := must(client.Grant(ctx, 600)).ID
		check(manager.AddEndpoint(ctx, "service/a", endpoints.Endpoint{Addr: round}, clientv3.WithLease(lease)))
		registered := must(manager.List(ctx))["service/a"].Addr
		must(client.Revoke(ctx, lease))
		return registered == round && len(must(manager.List(ctx))) == 0
	})
}

func leased() {
	var kvs [2]clientv3.KV
	for number := range kvs {
		kv, stop, err := leasing.NewKV(client, "owners/")
		check(err)
		defer stop()
		kvs[number] = kv
	}
	report("leasing", func(round string) bool {
		must(kvs[0].Put(ctx, "leased", round))
		return read(kvs[1], "leased") == round
	})
}

func mirrored() {
	must(client.Put(ctx, "mirror/base", "0"))
	syncer, baseCount := mirror.NewSyncer(client, "mirror/", 0), 0
	pages, failure := syncer.SyncBase(ctx)
	for page := range pages {
		baseCount += len(page.Kvs)
	}
	check(<-failure)
	watching, stop := context.WithCancel(ctx)
	defer stop()
	updates := syncer.SyncUpdates(watching)
	report("mirror", func(round string) bool {
		var writer sync.WaitGroup
		defer writer.Wait()
		writer.Go(func() { must(client.Put(ctx, "mirror/a", round)) })
		shown := string((<-updates).Events[0].Kv.Value)
		return baseCount == 1 && shown == round && read(client, "mirror/a", clientv3.WithSerializable()) == round
	})
}

func ordered() {
	kv := ordering.NewKV(client.KV, func(clientv3.Op, clientv3.OpResponse, int64) error {
		return ordering.ErrNoGreaterRev
	})
	report("ordering", func(round string) bool {
		must(kv.Txn(ctx).Then(clientv3.OpPut("ordered", round)).Commit())
		_, err := kv.Get(ctx, "ordered", clientv3.WithSerializable())
		return err == nil
	})
}

// exclusive lets all rounds compete. Each adds one to a key between `enter` and the function that it returns.
func exclusive(name string, enter func(*concurrency.Session) func(context.Context) error) {
	var group sync.WaitGroup
	for range rounds {
		group.Go(func() {
			session := must(concurrency.NewSession(client, concurrency.WithTTL(600)))
			defer session.Close()
			leave := enter(session)
			must(client.Put(ctx, name, plusOne(read(client, name, clientv3.WithSerializable()))))
			check(leave(ctx))
		})
	}
	group.Wait()
	fmt.Println(name, read(client, name))
}

func main() {
	must(client.Delete(ctx, "", clientv3.WithPrefix()))
	stm("stm-snapshot", concurrency.SerializableSnapshot)
	stm("stm-serializable", concurrency.Serializable)
	stm("stm-repeatable", concurrency.RepeatableReads)
	stm("stm-committed", concurrency.ReadCommitted)
	naming()
	ordered()
	mirrored()
	leased()
	exclusive("mutex", func(session *concurrency.Session) func(context.Context) error {
		mutex := concurrency.NewMutex(session, "queue/mutex")
		check(mutex.Lock(ctx))
		return mutex.Unlock
	})
	exclusive("election", func(session *concurrency.Session) func(context.Context) error {
		election := concurrency.NewElection(session, "queue/election")
		check(election.Campaign(ctx, "me"))
		return election.Resign
	})
}
