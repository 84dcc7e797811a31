// Appends numbers through Sentinel, and prints those that were acknowledged: failover MASTER TOKEN ADDRESS...
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: os.Args[1], SentinelAddrs: os.Args[3:],
		Password: os.Args[2], SentinelPassword: os.Args[2],
		DialTimeout: time.Second, ReadTimeout: 2 * time.Second, MaxRetries: -1,
	})
	for number := 0; ; number++ {
		if err := client.RPush(context.Background(), "go-redis", number).Err(); err != nil {
			fmt.Fprintln(os.Stderr, err)
		} else {
			fmt.Println("go-redis", number)
		}
		time.Sleep(200 * time.Millisecond)
	}
}
