// The groups for watches, leases, locks and authentication.

package main

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
)

type watcher struct {
	stream                              pb.Watch_WatchClient
	close                               context.CancelFunc
	created, cancelled, events, notices atomic.Int64
}

func on(prefix string) *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(v3.GetPrefixRangeEnd(prefix))}
}

func reach(counter *atomic.Int64, count int) {
	for end := time.Now().Add(3 * time.Minute); counter.Load() < int64(count); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(end) {
			expect(counter.Load(), int64(count))
		}
	}
	counter.Add(int64(-count))
}

// watch opens a stream with that many watches.
func watch(c *v3.Client, count int, request func(i int) *pb.WatchCreateRequest) *watcher {
	life, cancel := context.WithCancel(ctx)
	w := &watcher{stream: must(pb.NewWatchClient(c.ActiveConnection()).Watch(life, grpc.MaxCallRecvMsgSize(math.MaxInt32))), close: cancel}
	go func() {
		for response, err := w.stream.Recv(); err == nil; response, err = w.stream.Recv() {
			switch {
			case response.Canceled:
				w.cancelled.Add(1)
			case response.Created:
				w.created.Add(1)
			case len(response.Events) == 0:
				w.notices.Add(1)
			}
			w.events.Add(int64(len(response.Events)))
		}
	}()
	for i := range count {
		check(w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request(i)}}))
	}
	reach(&w.created, count)
	return w
}

func (w *watcher) await(events int) { reach(&w.events, events) }

func (w *watcher) cancel(count int) {
	for i := range count {
		check(w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: int64(i)}}}))
	}
	reach(&w.cancelled, count)
}

func watches() {
	many := n / 10
	var w *watcher
	puts := func(name string, count, workers, events int, k func(i int) string) {
		whole(name, count, func() { each(count, workers, func(i int) { must(c.Put(ctx, k(i), value(i))) }); w.await(events) })
	}
	read("open and close a stream", 4, func(int) { watch(c, 1, func(int) *pb.WatchCreateRequest { return on("x") }).close() })
	for _, kind := range []string{"keys", "prefixes"} {
		whole("create n/10 on "+kind, many, func() {
			w = watch(c, many, func(i int) *pb.WatchCreateRequest {
				if kind == "keys" {
					return &pb.WatchCreateRequest{Key: []byte(key("/w/", i))}
				}
				return on(key("/w/", i))
			})
		})
		puts("put to one of n/10 "+kind, 2000, 16, 2000, func(i int) string { return key("/w/", pick(i, many)) })
		read("progress request beside n/10 "+kind, 1, func(int) {
			check(w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}))
			reach(&w.notices, 1)
		})
		whole("cancel n/10 on "+kind, many, func() { w.cancel(many) })
	}
	whole("create n/10 on one prefix", many, func() { w = watch(c, many, func(int) *pb.WatchCreateRequest { return on("/same/") }) })
	puts("put to n/10 watches on a stream", 10, 1, 10*many, func(i int) string { return key("/same/", i) })
	whole("cancel n/10 on one prefix", many, func() { w.cancel(many) })
	whole("create n/10 overlapping ranges", many, func() {
		w = watch(c, many, func(i int) *pb.WatchCreateRequest {
			return &pb.WatchCreateRequest{Key: []byte(key("/o/", i)), RangeEnd: []byte(key("/o/", i+many)), Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}}
		})
	})
	puts("put that n/10 ranges filter out", 20, 1, 0, func(int) string { return key("/o/", many-1) })
	whole("close a stream of n/10", many, func() { w.close() })
	for _, connections := range []int{1, 200} {
		var streams []*watcher
		for range connections {
			other := connect(0)
			defer other.Close()
			for range 200 / connections {
				streams = append(streams, watch(other, 1, func(int) *pb.WatchCreateRequest { r := on("/fan/"); r.PrevKv = true; return r }))
			}
		}
		whole(fmt.Sprintf("put to 200 streams on %d connections", connections), 100, func() {
			for i := range 100 {
				must(c.Put(ctx, "/fan/x", value(i)))
				for _, w := range streams {
					w.await(1)
				}
			}
		})
		for _, w := range streams {
			w.close()
		}
	}
	from := revision() + 1
	fill("/k/", n/2)
	fill("/k/", n/2)
	settle()
	past := func(name string, count, events int, change func(i int, r *pb.WatchCreateRequest)) {
		read(name, 1, func(int) {
			w := watch(c, count, func(i int) *pb.WatchCreateRequest { r := on("/k/"); r.StartRevision = from; change(i, r); return r })
			defer w.close()
			w.await(events)
		})
	}
	past("catch up on n", 1, n, func(int, *pb.WatchCreateRequest) {})
	past("catch up on n with prev_kv", 1, n, func(_ int, r *pb.WatchCreateRequest) { r.PrevKv = true })
	for _, count := range []int{1, n / 100} {
		name := map[bool]string{true: "1 key catches", false: "n/100 keys catch"}[count == 1]
		past(name+" up, past n", count, 2*count, func(i int, r *pb.WatchCreateRequest) { r.Key, r.RangeEnd = []byte(key("/k/", i)), nil })
	}
	past("n/1000 prefixes catch up, past n", n/1000, n/1000*200, func(i int, r *pb.WatchCreateRequest) {
		r.Key, r.RangeEnd = on(key("/k/", i*100)[:19]).Key, on(key("/k/", i*100)[:19]).RangeEnd
	})
	w = watch(c, 1, func(int) *pb.WatchCreateRequest { r := on("/k/"); r.PrevKv, r.Fragment = true, true; return r })
	whole("delete n/2, prev_kv and fragments, per key", n/2, func() { must(c.Delete(ctx, "/k/", prefix)); w.await(n / 2) })
}

func renewals(where string, id v3.LeaseID) {
	stream := must(pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx))
	read("keep-alive, 1 client"+where, 1, func(int) { check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)})); must(stream.Recv()) })
	read("100 keep-alives on a stream"+where, 1, func(int) {
		for range 100 {
			check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}))
		}
		for range 100 {
			must(stream.Recv())
		}
	})
	read("KeepAliveOnce, 16 clients"+where, 16, func(int) { must(c.KeepAliveOnce(ctx, id)) })
}

func leases() {
	ids := make([]v3.LeaseID, n)
	write("grant n", n, 256, func(i int) { ids[i] = must(c.Grant(ctx, int64(3000+pick(i, 3000)))).ID })
	idle("idle with n, per second")
	read("LeaseLeases of n", 1, func(int) { expect(len(must(c.Leases(ctx)).Leases), n) })
	read("metrics with n", 1, func(int) { fetch("GET", url(0)+"/metrics", "") })
	read("TimeToLive", 16, func(i int) { must(c.TimeToLive(ctx, ids[pick(i, n)])) })
	renewals("", ids[0])
	write("put with a lease", n/20, 16, func(i int) { must(c.Put(ctx, key("/l/", i), value(i), v3.WithLease(ids[i]))) })
	write("revoke with one key", n/20, 16, func(i int) { must(c.Revoke(ctx, ids[i])) })
	whole("attach n keys to one, per key", n, func() { fill("/k/", n, v3.WithLease(ids[n-1])) })
	read("TimeToLive with n keys", 1, func(int) { expect(len(must(c.TimeToLive(ctx, ids[n-1], v3.WithAttachedKeys())).Keys), n) })
	whole("revoke with n keys, per key", n, func() { must(c.Revoke(ctx, ids[n-1])) })
	whole("grant, put and expire n/20", n/20, func() {
		w := watch(c, 1, func(int) *pb.WatchCreateRequest { return on("/e/") })
		each(n/20, 64, func(i int) { must(c.Put(ctx, key("/e/", i), "", v3.WithLease(must(c.Grant(ctx, 5)).ID))) })
		w.await(n / 10)
	})
}

func locks() {
	lock, election := v3lockpb.NewLockClient(c.ActiveConnection()), v3electionpb.NewElectionClient(c.ActiveConnection())
	for _, crowd := range []struct {
		name    string
		clients int
	}{{"1 client", 1}, {"10 clients", 10}, {"n/200 clients", n / 200}} {
		sessions := make(chan *concurrency.Session, crowd.clients)
		each(crowd.clients, 16, func(int) { sessions <- must(concurrency.NewSession(c, concurrency.WithTTL(3000))) })
		turns := func(name string, f func(s *concurrency.Session, name string)) {
			name += ", " + crowd.name
			write(name, max(200, crowd.clients), crowd.clients, func(int) { s := <-sessions; f(s, name); sessions <- s })
		}
		turns("Go's mutex", func(s *concurrency.Session, name string) {
			m := concurrency.NewMutex(s, name)
			check(m.Lock(ctx))
			check(m.Unlock(ctx))
		})
		turns("Lock and Unlock", func(s *concurrency.Session, name string) {
			held := must(lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(s.Lease())}))
			must(lock.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
		})
		turns("Campaign and Resign", func(s *concurrency.Session, name string) {
			won := must(election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name), Lease: int64(s.Lease())}))
			must(election.Resign(ctx, &v3electionpb.ResignRequest{Leader: won.Leader}))
		})
	}
	won := must(election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("seen"), Lease: int64(must(c.Grant(ctx, 3000)).ID)}))
	read("Leader", 4, func(int) { must(election.Leader(ctx, &v3electionpb.LeaderRequest{Name: []byte("seen")})) })
	var seen atomic.Int64
	for range 100 {
		go func() {
			stream, err := election.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte("seen")})
			for ; err == nil; seen.Add(1) {
				_, err = stream.Recv()
			}
		}()
	}
	reach(&seen, 100)
	write("Proclaim to 100 observers", 50, 1, func(i int) {
		must(election.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: won.Leader, Value: []byte(value(i))}))
		reach(&seen, 100)
	})
}

func auth() {
	users, name := n/200, func(i int) string { return fmt.Sprint("team-", i) }
	permit := func(role, under string) {
		must(c.RoleGrantPermission(ctx, role, under, v3.GetPrefixRangeEnd(under), v3.PermissionType(v3.PermReadWrite)))
	}
	write("add a user with a password", 2, 1, func(i int) { must(c.UserAdd(ctx, []string{"root", "app"}[i], "secret")) })
	must(c.UserGrantRole(ctx, "root", "root"))
	must(c.RoleAdd(ctx, "wide"))
	must(c.UserGrantRole(ctx, "app", "wide"))
	fill("/k/", n/10)
	must(c.AuthEnable(ctx))
	c = connect(0, "root", "secret")
	write("add n/200 users with a role each", users, 8, func(i int) {
		must(c.UserAddWithOptions(ctx, name(i), "", &v3.UserAddOptions{NoPassword: true}))
		must(c.RoleAdd(ctx, name(i)))
		permit(name(i), key("/t/", i))
		must(c.UserGrantRole(ctx, name(i), name(i)))
	})
	write("grant n/200 ranges to one role", users, 8, func(i int) { permit("wide", key("/k/", i)) })
	write("grant n/200 roles to one user", users, 8, func(i int) { must(c.UserGrantRole(ctx, "app", name(i))) })
	read("UserList", 1, func(int) { must(c.UserList(ctx)) })
	read("RoleList", 1, func(int) { must(c.RoleList(ctx)) })
	read("RoleGet of n/200 ranges", 1, func(int) { must(c.RoleGet(ctx, "wide")) })
	read("AuthStatus", 1, func(int) { must(c.AuthStatus(ctx)) })
	read("repeated login", 1, func(int) { must(c.Authenticate(ctx, "app", "secret")) })
	app := connect(0, "app", "secret")
	read("get with n/100 ranges", 16, func(i int) { must(app.Get(ctx, key("/k/", pick(i, users)))) })
	write("put with n/100 ranges", 2000, 16, func(i int) { must(app.Put(ctx, key("/k/", pick(i, users)), value(i))) })
	var w *watcher
	whole("create n/10 watches with n/100 ranges", n/10, func() { w = watch(app, n/10, func(i int) *pb.WatchCreateRequest { return on(key("/t/", i%users)) }) })
	write("change a role beside n/10 watches", 20, 1, func(i int) { permit("wide", key("/more/", i)) })
	w.close()
	id := must(c.Grant(ctx, 3000)).ID
	permit("wide", "/leased/")
	fill("/leased/", n/10, v3.WithLease(id))
	write("put to a lease of n/10 keys", 100, 4, func(i int) { must(app.Put(ctx, key("/leased/", i), "", v3.WithLease(id))) })
	read("renew a lease of n/10 keys", 1, func(int) { must(app.KeepAliveOnce(ctx, id)) })
	write("delete a role", users/10, 1, func(i int) { must(c.RoleDelete(ctx, name(i))) })
}
