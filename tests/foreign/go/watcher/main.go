// Prints the events of a watch with clientv3, as ../../watches.rs describes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	revision, err := strconv.ParseInt(os.Getenv("KVD_REVISION"), 10, 64)
	check(err)
	endpoints := []string{"127.0.0.1:" + os.Getenv("KVD_PORT")}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: time.Minute})
	check(err)
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(revision)}
	for response := range client.Watch(context.Background(), "w/", options...) {
		check(response.Err())
		for _, event := range response.Events {
			kv := event.Kv
			fmt.Printf("%s,%d,%s,%s,%s\n", event.Type, kv.ModRevision, kv.Key, kv.Value, event.PrevKv.GetValue())
		}
	}
}
