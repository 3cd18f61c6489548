// Takes a fleet of etcd's Go clients through a rolling restart of three members, and prints its losses as JSON.
//
// Each client connects over TLS, registers a key with a lease, watches one key, and reads it about every 5 s.
//
// Thousands of clients would take the members' CPU time, and so measure themselves. A smaller fleet with limited
// members stands in for them: 1,000 clients at 20,000 per core leave each member 0.05 cores. Starting a member
// and registering the fleet are not limited. Requires Linux, openssl 3, and root for the limit:
//
//	go -C benches/fleet run . -server "$PWD/target/release/kvd" -per-core 14000 -search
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
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	readTimeout             = 5 * time.Second
	runTimeout              = 10 * time.Minute
	concurrentRegistrations = 8
	settlingTime            = 4 * time.Second
)

var (
	server    = flag.String("server", "kvd", "the kvd or etcd binary")
	clients   = flag.Int("clients", 1000, "number of clients")
	pause     = flag.Duration("pause", 5*time.Second, "time between a member's readiness and the next restart")
	keyType   = flag.String("key", "rsa", "type of the members' TLS key: rsa or ec")
	perCore   = flag.Int("per-core", 0, "limit each member's CPU time to one core for this many clients; 0 is unlimited")
	searching = flag.Bool("search", false, "start at -per-core, and find the highest value at which no lease is lost")
	login     = flag.String("login", "password", "how clients authenticate: password, certificate or none")
	ttl       = flag.Int64("ttl", 10, "TTL of the leases, in seconds")
)

type losses struct{ leases, watches, reads atomic.Int64 }

type result struct {
	Server         string  `json:"server"`
	Clients        int     `json:"clients"`
	ClientsPerCore int     `json:"clients_per_core"`
	Key            string  `json:"key"`
	Login          string  `json:"login"`
	TTLSeconds     int64   `json:"ttl_seconds"`
	PauseSeconds   float64 `json:"pause_seconds"`
	LostLeases     int64   `json:"lost_leases"`
	LostWatches    int64   `json:"lost_watches"`
	FailedReads    int64   `json:"failed_reads"`
	// The duration of the rolling restart, and the CPU time that all clients used during it.
	Seconds          float64 `json:"seconds"`
	ClientCPUSeconds float64 `json:"client_cpu_seconds"`
	PeakMemberBytes  int64   `json:"peak_member_bytes"`
	PeakThreads      int64   `json:"peak_threads"`
	// The CPU time of all members, from their first start.
	MemberCPUSeconds float64 `json:"member_cpu_seconds"`
}

func ownCPUTime() (time.Duration, error) {
	var usage syscall.Rusage
	err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()), err
}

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
	context.AfterFunc(ctx, func() { client.Close() })
	lease, err := client.Grant(ctx, *ttl)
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

// startFleet enables authentication as -login requires, and registers all clients.
func startFleet(ctx context.Context, cluster *cluster, lost *losses) error {
	config := clientv3.Config{Context: ctx, DialTimeout: readTimeout, Logger: zap.NewNop(), TLS: cluster.trust}
	for _, member := range cluster.members {
		config.Endpoints = append(config.Endpoints, member.clientURL)
	}
	if *login != "none" {
		if err := enableAuth(ctx, config); err != nil {
			return err
		}
	}
	if *login == "password" {
		config.Username = "app"
		config.Password = "secret"
	}
	return registerAll(ctx, config, lost)
}

// run takes a new fleet through one rolling restart, and prints the result as a line of JSON.
func run(ctx context.Context, clientsPerCore int) (survived bool, err error) {
	var cluster cluster
	defer func() { err = errors.Join(err, cluster.remove()) }()
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	if clientsPerCore > 0 {
		cluster.cores = float64(*clients) / float64(clientsPerCore)
	}
	if err := cluster.start(ctx); err != nil {
		return false, err
	}
	var lost losses
	if err := startFleet(ctx, &cluster, &lost); err != nil {
		return false, err
	}
	for _, member := range cluster.members {
		if err := member.limitCPU(cluster.cores); err != nil {
			return false, err
		}
	}
	sleep(ctx, settlingTime)

	start := time.Now()
	cpuAtStart, err := ownCPUTime()
	if err != nil {
		return false, err
	}
	for _, member := range cluster.members {
		if err := cluster.restart(ctx, member); err != nil {
			return false, err
		}
		sleep(ctx, *pause)
	}
	duration := time.Since(start)
	cpuAtEnd, err := ownCPUTime()
	if err != nil {
		return false, err
	}
	// A client may need a whole TTL to notice that its lease is gone.
	if !sleep(ctx, time.Duration(*ttl)*time.Second) {
		return false, ctx.Err()
	}
	if err := cluster.notePeaks(); err != nil {
		return false, err
	}
	outcome := result{
		Server: cluster.product, Clients: *clients, ClientsPerCore: clientsPerCore,
		Key: *keyType, Login: *login, TTLSeconds: *ttl, PauseSeconds: pause.Seconds(),
		LostLeases: lost.leases.Load(), LostWatches: lost.watches.Load(), FailedReads: lost.reads.Load(),
		Seconds: duration.Seconds(), ClientCPUSeconds: (cpuAtEnd - cpuAtStart).Seconds(),
		PeakMemberBytes: cluster.peakBytes, PeakThreads: cluster.peakThreads,
	}
	for _, member := range cluster.members {
		if err := member.stop(syscall.SIGKILL); err != nil {
			return false, err
		}
		outcome.MemberCPUSeconds += member.cpuTime.Seconds()
	}
	return outcome.LostLeases == 0, json.NewEncoder(os.Stdout).Encode(outcome)
}

func main() {
	flag.Parse()
	switch {
	case flag.NArg() > 0:
		log.Fatalf("unexpected argument %q: only flags are accepted", flag.Arg(0))
	case *clients < 1 || *ttl < 1:
		log.Fatal("-clients and -ttl must be at least 1")
	case keyOptions[*keyType] == "":
		log.Fatalf("unknown -key %q: use rsa or ec", *keyType)
	case !slices.Contains([]string{"password", "certificate", "none"}, *login):
		log.Fatalf("unknown -login %q: use password, certificate or none", *login)
	case *perCore < 0 || *perCore > 1000**clients:
		log.Fatal("-per-core must be from 0 to 1,000 times -clients, because Linux allows no lower limit than 0.001 cores")
	case *searching && !slices.Contains(loads, *perCore):
		log.Fatalf("with -search, -per-core must be one of %v", loads)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var err error
	if *searching {
		err = search(*perCore, func(clientsPerCore int) (bool, error) { return run(ctx, clientsPerCore) })
	} else {
		_, err = run(ctx, *perCore)
	}
	if err != nil {
		log.Fatal(err)
	}
}
