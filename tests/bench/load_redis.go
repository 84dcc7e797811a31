// The client of load.go for Redis' protocol. Each caller takes a connection of its own.
package main

import (
	"bufio"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"time"
)

const script = "local n = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], 60000) return n"

type redisConnection struct {
	net.Conn
	replies *bufio.Reader
}

type redis struct{ idle chan redisConnection }

func connectRedis(address string, callers int) redis {
	idle := make(chan redisConnection, callers)
	for range callers {
		connection, err := net.DialTimeout("tcp", address, timeout)
		must(err)
		idle <- redisConnection{connection, bufio.NewReader(connection)}
	}
	return redis{idle}
}

// do sends one pipeline and returns its last reply, which must be no array. An error or a nil fails.
func (r redis) do(commands ...[]string) (reply string, err error) {
	connection := <-r.idle
	defer func() { r.idle <- connection }()
	var request []byte
	for _, words := range commands {
		request = fmt.Appendf(request, "*%d\r\n", len(words))
		for _, word := range words {
			request = fmt.Appendf(request, "$%d\r\n%s\r\n", len(word), word)
		}
	}
	must(connection.SetDeadline(time.Now().Add(timeout)))
	if _, err = connection.Write(request); err != nil {
		return "", err
	}
	for _, words := range commands {
		reply, err = connection.replies.ReadString('\n')
		if err != nil || reply[0] == '-' || reply == "$-1\r\n" {
			return "", fmt.Errorf("%s: %q %v", words[0], reply, err)
		}
		if reply[0] == '$' {
			// No value of this load has a line break.
			if reply, err = connection.replies.ReadString('\n'); err != nil {
				return "", err
			}
		}
	}
	return reply[:len(reply)-2], nil
}

func (r redis) each(keys []string, name string, arguments ...string) error {
	commands := make([][]string, len(keys))
	for i, key := range keys {
		commands[i] = append([]string{name, key}, arguments...)
	}
	_, err := r.do(commands...)
	return err
}

func (r redis) put(key string) error       { return r.each([]string{key}, "SET", value) }
func (r redis) get(key string) error       { return r.each([]string{key}, "GET") }
func (r redis) putAll(keys []string) error { return r.each(keys, "SET", value) }

// callOf returns the call of a kind that only Redis has, and the number of its operations.
func (r redis) callOf(kind string, keys []string) (func() error, int) {
	some := func(count int) []string { return keys[rand.IntN(len(keys)-count+1):][:count] }
	collection := func() []string { return []string{kind + some(1)[0]} }
	number := func() string { return strconv.Itoa(rand.IntN(1_000_000)) }
	switch kind {
	case "put-16":
		return func() error { return r.putAll(some(16)) }, 16
	case "get-16":
		return func() error { return r.each(some(16), "GET") }, 16
	case "lpush":
		return func() error { return r.each(collection(), "LPUSH", value) }, 1
	case "hset":
		return func() error { return r.each(collection(), "HSET", number(), value) }, 1
	case "zadd":
		return func() error { return r.each(collection(), "ZADD", number(), number()) }, 1
	case "script":
		sha, err := r.do([]string{"SCRIPT", "LOAD", script})
		must(err)
		return func() error { return r.each([]string{sha}, "EVALSHA", "1", "hot") }, 1
	}
	panic("unknown kind " + kind)
}
