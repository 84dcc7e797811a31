// Runs Mutex, Election and STM of etcd's Go client against the addresses in its arguments.
//
// It answers each line on stdin with "ok": "rest" once no worker is in a round, and any other once every worker has
// finished some more rounds. Unless told to rest, the workers go on between the lines. A call that fails is tried
// again, as any program must. A broken promise or a lost session ends the program with an error.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	workersEach = 3
	rounds      = 3
	accounts    = 4
	sessionS    = 600
)

var (
	ctx              = context.Background()
	holders, leaders atomic.Int32
	lastFence        atomic.Int64
	rest             sync.RWMutex
)

// lock checks that there is one holder at a time, that the store agrees, and that holders come in order.
func lock(session *concurrency.Session) {
	mutex := concurrency.NewMutex(session, "/recipes/mutex")
	retry(func() error { return mutex.Lock(ctx) })
	require(holders.Add(1) == 1, "two hold the mutex")
	retry(func() error {
		answer, err := session.Client().Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpGet(mutex.Key())).Commit()
		if err == nil {
			require(answer.Succeeded, "the holder does not own the mutex")
			fence := answer.Responses[0].GetResponseRange().Kvs[0].CreateRevision
			require(lastFence.Swap(fence) < fence, "a holder has an older revision than the one before")
		}
		return err
	})
	holders.Add(-1)
	retry(func() error { return mutex.Unlock(ctx) })
}

// lead checks that there is one leader at a time, and that an observer learns what it proclaims.
func lead(session *concurrency.Session) {
	election := concurrency.NewElection(session, "/recipes/election")
	retry(func() error { return election.Campaign(ctx, "candidate") })
	require(leaders.Add(1) == 1, "two lead")
	value := strconv.Itoa(rand.Int())
	retry(func() error {
		observing, stop := context.WithCancel(ctx)
		defer stop()
		seen := election.Observe(observing)
		if first, isOpen := <-seen; isOpen {
			require(string(first.Kvs[0].Key) == election.Key(), "an observer sees another leader")
		}
		if err := election.Proclaim(ctx, value); err != nil {
			require(err != concurrency.ErrElectionNotLeader, "the leader cannot proclaim")
			return err
		}
		for answer := range seen {
			if string(answer.Kvs[0].Value) == value {
				return nil
			}
		}
		return fmt.Errorf("the observation has ended")
	})
	leaders.Add(-1)
	// Resign forgets its key even if it fails, so each attempt needs an election of its own.
	key, revision := election.Key(), election.Rev()
	retry(func() error {
		return concurrency.ResumeElection(session, "/recipes/election", key, revision).Resign(ctx)
	})
}

// transfer moves an amount between two accounts, and checks that all accounts add up to zero.
func transfer(session *concurrency.Session) {
	retry(func() error {
		_, err := concurrency.NewSTM(session.Client(), func(stm concurrency.STM) error {
			var balances [accounts]int
			sum := 0
			for number := range accounts {
				balances[number], _ = strconv.Atoi(stm.Get(account(number)))
				sum += balances[number]
			}
			require(sum == 0, "the accounts do not add up")
			order, amount := rand.Perm(accounts), 1+rand.IntN(100)
			stm.Put(account(order[0]), strconv.Itoa(balances[order[0]]-amount))
			stm.Put(account(order[1]), strconv.Itoa(balances[order[1]]+amount))
			return nil
		})
		return err
	})
}

func account(number int) string {
	return fmt.Sprint("/recipes/account/", number)
}

func retry(call func() error) {
	for err := call(); err != nil; err = call() {
		log.Print(err)
		time.Sleep(100 * time.Millisecond)
	}
}

func require(holds bool, complaint string) {
	if !holds {
		log.Fatal(complaint)
	}
}

func work(round func(*concurrency.Session), done *atomic.Int64) {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:]})
	require(err == nil, fmt.Sprint(err))
	session, err := concurrency.NewSession(client, concurrency.WithTTL(sessionS))
	require(err == nil, fmt.Sprint(err))
	go func() {
		<-session.Done()
		log.Fatal("a session has ended")
	}()
	for {
		rest.RLock()
		round(session)
		rest.RUnlock()
		done.Add(1)
		time.Sleep(rand.N(40 * time.Millisecond))
	}
}

func main() {
	recipes := []func(*concurrency.Session){lock, lead, transfer}
	done := make([]atomic.Int64, workersEach*len(recipes))
	for worker := range done {
		go work(recipes[worker%len(recipes)], &done[worker])
	}
	isResting := false
	for input := bufio.NewScanner(os.Stdin); input.Scan(); fmt.Println("ok") {
		if isResting {
			rest.Unlock()
		}
		if isResting = input.Text() == "rest"; isResting {
			rest.Lock()
			continue
		}
		for worker := range done {
			done[worker].Store(0)
		}
		for worker := range done {
			for done[worker].Load() < rounds {
				time.Sleep(10 * time.Millisecond)
			}
		}
	}
}
