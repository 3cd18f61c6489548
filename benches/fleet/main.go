// Takes a fleet of etcd's Go clients through a rolling restart of three members, and prints its losses as JSON.
//
// Each client logs in over TLS, registers a key with a lease, watches one key, and reads it about every 5 s.
// Requires Linux and openssl:
//
//	go -C benches/fleet run . -server "$PWD/target/release/kvd" -clients 500
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	ttlSeconds              = 10
	readTimeout             = 5 * time.Second
	runTimeout              = 10 * time.Minute
	concurrentRegistrations = 8
)

var (
	server     = flag.String("server", "kvd", "the kvd or etcd binary")
	clients    = flag.Int("clients", 500, "number of clients")
	pause      = flag.Duration("pause", 10*time.Second, "time between a member's readiness and the next restart")
	keyType    = flag.String("key", "rsa", "type of the members' TLS key: rsa or ec")
	cpuPercent = flag.Uint("cpu-percent", 0, "CPU limit of each member, in percent of a core; requires root")
	login      = flag.Bool("login", true, "enable authentication, and log in with a password")
)

type losses struct{ leases, watches, reads atomic.Int64 }

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}

func errorOf(_ any, err error) error { return err }

func enableAuth(ctx context.Context, config clientv3.Config) error {
	admin, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer admin.Close()
	return errors.Join(
		errorOf(admin.UserAdd(ctx, "root", "other")),
		errorOf(admin.UserGrantRole(ctx, "root", "root")),
		errorOf(admin.RoleAdd(ctx, "app")),
		errorOf(admin.RoleGrantPermission(ctx, "app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite))),
		errorOf(admin.UserAdd(ctx, "app", "secret")),
		errorOf(admin.UserGrantRole(ctx, "app", "app")),
		errorOf(admin.AuthEnable(ctx)),
	)
}

// register starts a client, which runs until ctx ends.
func register(ctx context.Context, config clientv3.Config, number int, lost *losses) error {
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	lease, err := client.Grant(ctx, ttlSeconds)
	if err != nil {
		return err
	}
	if _, err := client.Put(ctx, fmt.Sprint("app/instances/", number), "address", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	go countClosure(renewals, &lost.leases)
	go countClosure(client.Watch(ctx, "app/config"), &lost.watches)
	go func() {
		for sleep(ctx, rand.N(10*time.Second)) {
			call, cancel := context.WithTimeout(ctx, readTimeout)
			if _, err := client.Get(call, "app/config"); err != nil {
				lost.reads.Add(1)
			}
			cancel()
		}
	}()
	return nil
}

func countClosure[T any](channel <-chan T, counter *atomic.Int64) {
	for range channel {
	}
	counter.Add(1)
}

func registerAll(ctx context.Context, config clientv3.Config, lost *losses) error {
	turns := make(chan struct{}, concurrentRegistrations)
	outcomes := make(chan error, *clients)
	for number := range *clients {
		go func() {
			turns <- struct{}{}
			outcomes <- register(ctx, config, number, lost)
			<-turns
		}()
	}
	for range *clients {
		if err := <-outcomes; err != nil {
			return fmt.Errorf("a client cannot register: %w", err)
		}
	}
	return nil
}

func run() (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()

	var cluster cluster
	defer func() { err = errors.Join(err, cluster.remove()) }()
	if err := cluster.start(ctx); err != nil {
		return err
	}
	config := clientv3.Config{Context: ctx, DialTimeout: readTimeout, Logger: zap.NewNop(), TLS: cluster.trust}
	for _, member := range cluster.members {
		config.Endpoints = append(config.Endpoints, member.clientURL)
	}
	if *login {
		if err := enableAuth(ctx, config); err != nil {
			return err
		}
		config.Username = "app"
		config.Password = "secret"
	}
	var lost losses
	if err := registerAll(ctx, config, &lost); err != nil {
		return err
	}
	for _, member := range cluster.members {
		if err := cluster.restart(ctx, member); err != nil {
			return err
		}
		sleep(ctx, *pause)
	}
	// A client may need a whole TTL to notice that its lease is gone.
	if !sleep(ctx, ttlSeconds*time.Second) {
		return ctx.Err()
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{
		"clients": *clients, "key": *keyType, "login": *login, "cpu_percent": *cpuPercent, "pause_seconds": pause.Seconds(),
		"lost_leases": lost.leases.Load(), "lost_watches": lost.watches.Load(), "failed_reads": lost.reads.Load(),
	})
}

func main() {
	flag.Parse()
	if *clients < 1 || keyOptions[*keyType] == "" || flag.NArg() > 0 {
		log.Fatal("-clients must be at least 1, -key must be rsa or ec, and only flags are accepted")
	}
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
