// Runs many applications, each with a clientv3 of its own and a password; ../../fleet.rs restarts the members.
//
// The program exits with an error as soon as an application loses its lease or its watch, or a read fails.
// It succeeds once every application has seen each version of app/config up to "stop", and has then renewed
// its lease.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	applications    = 300
	outdatedClients = 5
	ttlSeconds      = 10
)

func connect(password string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Getenv("KVD_ENDPOINTS"), ","),
		Username:  "app",
		Password:  password,
		Logger:    zap.NewNop(),
	})
}

func check(step string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", step, err)
	}
}

// retryOldPassword logs in without a pause, each time on new connections.
func retryOldPassword() {
	for {
		if _, err := connect("outdated"); !errors.Is(err, rpctypes.ErrAuthFailed) {
			log.Fatalf("the old password was not rejected: %v", err)
		}
	}
}

func run(number int, registered chan<- struct{}) {
	ctx := context.Background()
	client, err := connect("secret")
	check("login", err)
	lease, err := client.Grant(ctx, ttlSeconds)
	check("grant", err)
	key := fmt.Sprint("app/instances/", number)
	_, err = client.Put(ctx, key, "address", clientv3.WithLease(lease.ID))
	check("put", err)
	renewals, err := client.KeepAlive(ctx, lease.ID)
	check("keep-alive", err)
	changes := client.Watch(ctx, "app/config")
	registered <- struct{}{}

	version := int64(0)
	for stopping := false; ; {
		select {
		case response := <-changes:
			if len(response.Events) == 0 {
				log.Fatalf("a watch was lost: %v", response.Err())
			}
			for _, event := range response.Events {
				if version++; event.Kv.Version != version {
					log.Fatalf("a watch got version %d instead of %d", event.Kv.Version, version)
				}
				stopping = string(event.Kv.Value) == "stop"
			}
		case renewal := <-renewals:
			if renewal == nil {
				log.Fatal("a lease was lost")
			}
			limited, cancel := context.WithTimeout(ctx, 5*time.Second)
			response, err := client.Get(limited, key)
			cancel()
			check("read", err)
			if response.Count != 1 {
				log.Fatalf("%s is gone", key)
			}
			if stopping {
				return
			}
		}
	}
}

func main() {
	for range outdatedClients {
		go retryOldPassword()
	}
	var running sync.WaitGroup
	registered := make(chan struct{})
	for number := range applications {
		running.Go(func() {
			run(number, registered)
		})
		<-registered
	}
	fmt.Println("registered")
	running.Wait()
}
