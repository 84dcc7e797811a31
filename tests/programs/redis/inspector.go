// Enqueues asynq tasks, waits for a line of input, and prints what the Inspector sees.
package main

import (
	"fmt"
	"os"
	"time"

	"github.com/hibiken/asynq"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	server := asynq.RedisClientOpt{Addr: os.Args[1], ReadTimeout: time.Minute}
	client, inspector := asynq.NewClient(server), asynq.NewInspector(server)
	task := asynq.NewTask("mail", make([]byte, 1000))
	for range 10 {
		must(client.Enqueue(task))
	}
	later := must(client.Enqueue(task, asynq.ProcessIn(time.Hour)))
	fmt.Println("enqueued")
	fmt.Scanln()

	queue := must(inspector.GetQueueInfo("default"))
	fmt.Println(must(inspector.Queues()), queue.Pending, queue.Scheduled)
	fmt.Println(queue.MemoryUsage)
	must(0, inspector.RunTask("default", later.ID))
	fmt.Println(len(must(inspector.ListPendingTasks("default"))), must(inspector.DeleteAllPendingTasks("default")))
}
