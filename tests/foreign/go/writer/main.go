// Logs in once at the endpoint in the first argument, and keeps writing. The clusters suite reads its output.
package main

import (
	"context"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], Username: "root", Password: "secret"})
	if err != nil {
		log.Fatal(err)
	}
	for range time.Tick(100 * time.Millisecond) {
		// Without a deadline, only a refusal of the token makes the client log in again.
		if put, err := client.Put(context.Background(), "key", "value"); err != nil {
			log.Print(err)
		} else {
			log.Printf("wrote to cluster %x", put.Header.ClusterId)
		}
	}
}
