// Holds a mutex in a concurrency.Session with the TTL in its first argument, at the addresses in the others.
// It prints its lease, and then "done" when the client gives the session up.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	ttl, err := strconv.Atoi(os.Args[1])
	check(err)
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[2:]})
	check(err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	check(err)
	check(concurrency.NewMutex(session, "/sessions/"+os.Args[1]).Lock(context.Background()))
	fmt.Println(int64(session.Lease()))
	<-session.Done()
	fmt.Println("done")
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
