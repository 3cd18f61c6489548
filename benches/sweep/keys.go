// The groups that read and write keys, and those that maintain the store.

package main

import (
	"context"
	"fmt"
	"io"
	"math"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

var prefix = v3.WithPrefix()

// folder returns the prefix of the 10, 100 or 1,000 keys around a key of a large store.
func folder(i, keys int) string {
	return key("/k/", pick(i, n))[:map[int]int{1000: 13, 100: 19, 10: 26}[keys]]
}

func list(name string, pairs int, options ...v3.OpOption) {
	read(name, 1, func(int) { expect(len(must(c.Get(ctx, "/k/", append(options, prefix)...)).Kvs), pairs) })
}

func pages(limit int64, options ...v3.OpOption) {
	seen := 0
	for from, at := "/k/", revision(); ; {
		page := must(c.Get(ctx, from, append(options, v3.WithRange("/k0"), v3.WithLimit(limit), v3.WithRev(at))...))
		if seen += len(page.Kvs); !page.More {
			expect(seen, n)
			return
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

func streamRange(from, to string, pairs int) {
	stream := must(kv.RangeStream(ctx, &pb.RangeRequest{Key: []byte(from), RangeEnd: []byte(to)}, grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	for chunk, err := stream.Recv(); err != io.EOF; chunk, err = stream.Recv() {
		pairs -= len(must(chunk, err).RangeResponse.Kvs)
	}
	expect(pairs, 0)
}

func ranges() {
	var old int64
	whole("fill, 128 per txn, per key", n, func() { old = fill("/k/", n) })
	fill("/k/", n/2)
	recent := revision() + 1
	fill("/k/", 10)
	settle()
	read("get, 1 client", 1, func(i int) { must(c.Get(ctx, key("/k/", pick(i, n)))) })
	read("get, 16 clients", 16, func(i int) { must(c.Get(ctx, key("/k/", pick(i, n)))) })
	read("get at an old revision", 16, func(i int) { must(c.Get(ctx, key("/k/", pick(i, n)), v3.WithRev(old))) })
	for _, keys := range []int{10, 100, 1000} {
		read(fmt.Sprint("prefix of ", keys), 4, func(i int) { expect(len(must(c.Get(ctx, folder(i, keys), prefix)).Kvs), keys) })
	}
	read("prefix of 1000, keys only", 4, func(i int) { must(c.Get(ctx, folder(i, 1000), prefix, v3.WithKeysOnly())) })
	read("prefix of 1000, count only", 4, func(i int) { must(c.Get(ctx, folder(i, 1000), prefix, v3.WithCountOnly())) })
	read("prefix of 100, sorted by mod", 4, func(i int) {
		must(c.Get(ctx, folder(i, 100), prefix, v3.WithSort(v3.SortByModRevision, v3.SortDescend)))
	})
	read("prefix of 10, RangeStream", 4, func(i int) { streamRange(folder(i, 10), v3.GetPrefixRangeEnd(folder(i, 10)), 10) })
	list("n, count only", 0, v3.WithCountOnly())
	list("n, count only, old revision", 0, v3.WithCountOnly(), v3.WithRev(old))
	list("n, limit 1", 1, v3.WithLimit(1))
	list("n, limit 1, old revision", 1, v3.WithLimit(1), v3.WithRev(old))
	list("n, limit 10, keys only", 10, v3.WithLimit(10), v3.WithKeysOnly())
	list("n", n)
	list("n, old revision", n, v3.WithRev(old))
	list("n, keys only", n, v3.WithKeysOnly())
	list("n, keys only, old revision", n, v3.WithKeysOnly(), v3.WithRev(old))
	read("n, pages of 500", 1, func(int) { pages(500) })
	read("n, pages of 10000", 1, func(int) { pages(10000) })
	read("n, RangeStream", 1, func(int) { streamRange("/k/", "/k0", n) })
	for target, name := range []string{"key", "version", "create", "mod", "value"} {
		list("n, last 10 by "+name, 10, v3.WithLimit(10), v3.WithSort(v3.SortTarget(target), v3.SortDescend))
	}
	list("n, descending by key", n, v3.WithSort(v3.SortByKey, v3.SortDescend))
	list("n, sorted by mod", n, v3.WithSort(v3.SortByModRevision, v3.SortAscend))
	list("n, sorted by value", n, v3.WithSort(v3.SortByValue, v3.SortAscend))
	list("n, min mod revision", 10, v3.WithMinModRev(recent))
	list("n, max create revision, limit 10", 10, v3.WithMaxCreateRev(old), v3.WithLimit(10))
	read("n, in a txn", 1, func(int) { must(c.Txn(ctx).Then(v3.OpGet("/k/", prefix)).Commit()) })
	for _, by := range []v3.Cmp{v3.Compare(v3.ModRevision("/k/"), ">", 0), v3.Compare(v3.Value("/k/"), "!=", "x"), v3.Compare(v3.LeaseValue("/k/"), "=", 0)} {
		read(fmt.Sprint("n, compare ", by.GetCompare().Target), 1, func(int) { expect(must(c.Txn(ctx).If(by.WithPrefix()).Commit()).Succeeded, true) })
	}
	read("n, compare that fails at once", 1, func(int) {
		must(c.Txn(ctx).If(v3.Compare(v3.CreateRevision("/k/"), "=", 0).WithPrefix()).Commit())
	})
	write("n, compare MOD and put", 5, 1, func(int) {
		must(c.Txn(ctx).If(v3.Compare(v3.ModRevision("/k/"), ">", 0).WithPrefix()).Then(v3.OpPut("x", "")).Commit())
	})
	write("n, count and put", 5, 1, func(int) {
		must(c.Txn(ctx).Then(v3.OpPut("x", ""), v3.OpGet("/k/", prefix, v3.WithCountOnly())).Commit())
	})
	whole("delete n/2, per key", n/2, func() { expect(must(c.Delete(ctx, "/k/", v3.WithRange(key("/k/", n/2)))).Deleted, int64(n/2)) })
	whole("delete n/2 with prev_kv, per key", n/2, func() { expect(len(must(c.Delete(ctx, "/k/", prefix, v3.WithPrevKV())).PrevKvs), n-n/2) })
	list("n deleted keys, limit 1", 0, v3.WithLimit(1))
}

func txns() {
	fill("/k/", n)
	settle()
	some := func(i, count int, op func(k string) v3.Op) (ops []v3.Op) {
		for j := range count {
			ops = append(ops, op(key("/k/", (pick(i, n)+j*(n/128))%n)))
		}
		return
	}
	get, put := func(k string) v3.Op { return v3.OpGet(k) }, func(k string) v3.Op { return v3.OpPut(k, value(len(k))) }
	read("128 gets", 4, func(i int) { must(c.Txn(ctx).Then(some(i, 128, get)...).Commit()) })
	read("128 prefixes of 10", 4, func(i int) {
		must(c.Txn(ctx).Then(some(i, 128, func(k string) v3.Op { return v3.OpGet(k[:26], prefix) })...).Commit())
	})
	read("128 prefixes of 100, keys only", 1, func(i int) {
		must(c.Txn(ctx).Then(some(i, 128, func(k string) v3.Op { return v3.OpGet(k[:19], prefix, v3.WithKeysOnly()) })...).Commit())
	})
	read("127 gets and a prefix of 2000", 1, func(i int) {
		must(c.Txn(ctx).Then(append(some(i, 127, get), v3.OpGet("/k/", v3.WithRange(key("/k/", 2000))))...).Commit())
	})
	read("128 comparisons of values", 4, func(i int) {
		var all []v3.Cmp
		for j := range 128 {
			all = append(all, v3.Compare(v3.Value(key("/k/", pick(i*128+j, n))), "!=", ""))
		}
		must(c.Txn(ctx).If(all...).Commit())
	})
	extra("put, 1 client", 500, 1, func(i int) { must(c.Put(ctx, key("/k/", pick(i, n)), value(i))) })
	extra("put, 16 clients", 3000, 16, func(i int) { must(c.Put(ctx, key("/k/", pick(i, n)), value(i))) })
	extra("put with prev_kv", 3000, 16, func(i int) { must(c.Put(ctx, key("/k/", pick(i+3000, n)), value(i), v3.WithPrevKV())) })
	extra("128 puts", 200, 4, func(i int) { must(c.Txn(ctx).Then(some(i, 128, put)...).Commit()) })
	extra("60 nested conditional puts", 200, 4, func(i int) {
		must(c.Txn(ctx).Then(some(i, 60, func(k string) v3.Op {
			return v3.OpTxn([]v3.Cmp{v3.Compare(v3.Version(k), ">", 0)}, []v3.Op{put(k)}, []v3.Op{get(k)})
		})...).Commit())
	})
	extra("nested 30 deep", 200, 4, func(i int) {
		op := get("x")
		for _, next := range some(i, 30, put) {
			op = v3.OpTxn(nil, []v3.Op{next, op}, nil)
		}
		must(c.Txn(ctx).Then(op).Commit())
	})
	revisions := make([]int64, 2000)
	pod := func(i int, op v3.Op) {
		k := key("/pods/", i)
		response := must(c.Txn(ctx).If(v3.Compare(v3.ModRevision(k), "=", revisions[i])).Then(op).Else(v3.OpGet(k)).Commit())
		expect(response.Succeeded, true)
		revisions[i] = response.Header.Revision
	}
	write("Kubernetes creates 10 kB", 2000, 16, func(i int) { pod(i, v3.OpPut(key("/pods/", i), blob(i, 10000))) })
	extra("Kubernetes updates 10 kB", 2000, 16, func(i int) { pod(i, v3.OpPut(key("/pods/", i), blob(i+1, 10000))) })
	read("Kubernetes lists 500 of 10 kB", 1, func(int) { must(c.Get(ctx, "/pods/", prefix, v3.WithLimit(500))) })
	for _, count := range []int{64, 128} {
		read(fmt.Sprint(count, " gets of 10 kB"), 1, func(i int) {
			var gets []v3.Op
			for j := range count {
				gets = append(gets, get(key("/pods/", pick(i*128+j, 2000))))
			}
			must(c.Txn(ctx).Then(gets...).Commit())
		})
	}
	read("Kubernetes gets 10 kB", 16, func(i int) { must(c.Get(ctx, key("/pods/", pick(i, 2000)))) })
	extra("Kubernetes deletes", 2000, 16, func(i int) { pod(i, v3.OpDelete(key("/pods/", i))) })
	extra("delete", 3000, 16, func(i int) { must(c.Delete(ctx, key("/k/", pick(i, n)))) })
	extra("128 deletes", n/2000, 4, func(i int) {
		must(c.Txn(ctx).Then(some(i, 128, func(k string) v3.Op { return v3.OpDelete(k) })...).Commit())
	})
	extra("delete a prefix of 10", n/100, 16, func(i int) { must(c.Delete(ctx, key("/k/", i*100)[:26], prefix)) })
}

// wideTxns needs a higher limit, as some applications do.
func wideTxns() {
	stop(syscall.SIGTERM)
	start(1, "--max-txn-ops", fmt.Sprint(n))
	all := func(name string, op func(k string) v3.Op) {
		var ops []v3.Op
		for _, i := range random.Perm(n / 40) {
			ops = append(ops, op(key("/k/", i)))
		}
		whole(name+", per operation", 3*len(ops), func() { each(3, 1, func(int) { must(c.Txn(ctx).Then(ops...).Commit()) }) })
	}
	all("n/40 puts", func(k string) v3.Op { return v3.OpPut(k, "x") })
	all("n/40 gets", func(k string) v3.Op { return v3.OpGet(k) })
	all("n/40 puts and prefixes", func(k string) v3.Op {
		return []v3.Op{v3.OpPut(k, "x"), v3.OpGet(k[:26], prefix)}[k[len(k)-1]&1]
	})
	all("n/40 puts and deleted prefixes", func(k string) v3.Op {
		return []v3.Op{v3.OpPut(k, "x"), v3.OpDelete(k, prefix)}[k[len(k)-1]&1]
	})
}

// histories covers keys with many revisions, and queues, whose deleted keys stay until a compaction.
func histories() {
	hot := func(count int) {
		each(count, 64, func(i int) {
			must(c.Txn(ctx).Then(v3.OpPut("/hot/a", value(i)), v3.OpPut("/hot/b", ""), v3.OpDelete("/hot/c")).Commit())
			must(c.Put(ctx, "/hot/c", ""))
		})
	}
	whole("rewrite and recreate keys n/10 times", n/5, func() { hot(n / 10) })
	read("get a rewritten key at an old revision", 16, func(i int) { must(c.Get(ctx, "/hot/a", v3.WithRev(int64(2+pick(i, n/5))))) })
	read("get a recreated key at an old revision", 16, func(i int) { must(c.Get(ctx, "/hot/c", v3.WithRev(int64(2+pick(i, n/5))))) })
	fill("/k/", n)
	must(c.Delete(ctx, "/k/", v3.WithRange(key("/k/", n-200))))
	settle()
	write("pop a queue behind n deleted keys", 100, 1, func(int) {
		head := must(c.Get(ctx, "/k/", v3.WithFirstKey()...)).Kvs[0]
		must(c.Txn(ctx).If(v3.Compare(v3.ModRevision(string(head.Key)), "=", head.ModRevision)).Then(v3.OpDelete(string(head.Key))).Commit())
	})
	write("compact them", 1, 1, func(int) { must(c.Compact(ctx, revision(), v3.WithCompactPhysical())) })
}

func large() {
	for _, length := range []int{100_000, 1_000_000} {
		name, count, under := fmt.Sprint(length/1000, " kB"), 60_000_000/length, fmt.Sprint("/", length, "/")
		write("put "+name, count, 2, func(i int) { must(c.Put(ctx, key(under, i), blob(i, length))) })
		read("get "+name, 2, func(i int) { expect(len(must(c.Get(ctx, key(under, i%count))).Kvs[0].Value), length) })
		read("get the same "+name, 2, func(i int) { must(c.Get(ctx, key(under, 0))) })
		read("list 60 MB of "+name, 1, func(int) { must(c.Get(ctx, under, prefix)) })
		read("stream 60 MB of "+name, 1, func(int) { streamRange(under, v3.GetPrefixRangeEnd(under), count) })
		read("keys of 60 MB of "+name, 1, func(int) { must(c.Get(ctx, under, prefix, v3.WithKeysOnly())) })
		before := revision()
		read("compare the revision of "+name, 2, func(i int) { must(c.Txn(ctx).If(v3.Compare(v3.ModRevision(key(under, i%count)), ">", 0)).Commit()) })
		w := watch(c, 1, func(int) *pb.WatchCreateRequest { r := on(under); r.PrevKv, r.Fragment = true, true; return r })
		whole("put "+name+", watched with prev_kv", count, func() {
			each(count, 2, func(i int) { must(c.Put(ctx, key(under, i), blob(i+1, length))) })
			w.await(count)
		})
		w.close()
		read("old keys of 60 MB of "+name, 1, func(int) { must(c.Get(ctx, under, prefix, v3.WithKeysOnly(), v3.WithRev(before))) })
	}
	read("HashKV of 240 MB", 1, func(int) { must(c.HashKV(ctx, url(0), 0)) })
	read("snapshot of 240 MB", 1, func(int) { snapshot() })
	write("compact half of 240 MB", 1, 1, func(int) { must(c.Compact(ctx, revision(), v3.WithCompactPhysical())) })
	write("defragment 120 MB", 1, 1, func(int) { must(c.Defragment(ctx, url(0))) })
}

func snapshot() {
	stream := must(c.Snapshot(ctx))
	defer stream.Close()
	must(io.Copy(io.Discard, stream))
}

func idle(name string) {
	if isWanted(name) {
		settle()
		defer func(share float64) { resting = share }(resting)
		resting = 0
		measure(name, func() int { time.Sleep(10 * time.Second); return 10 })
	}
}

func probes(member int) {
	status := pb.NewMaintenanceClient(connect(member).ActiveConnection())
	read("Status", 1, func(int) { must(status.Status(ctx, &pb.StatusRequest{})) })
	read("MemberList", 1, func(int) { must(c.MemberList(ctx)) })
	read("AlarmList", 1, func(int) { must(c.AlarmList(ctx)) })
	for _, path := range []string{"/metrics", "/health", "/readyz", "/livez", "/version"} {
		read(path[1:], 1, func(int) { fetch("GET", url(member)+path, "") })
	}
	read("metrics, gzip", 1, func(int) { fetch("GET", url(member)+"/metrics", "", "Accept-Encoding", "gzip") })
}

func upkeep() {
	fill("/k/", n)
	fill("/k/", n)
	idle("idle, per second")
	probes(0)
	read("connect and get", 1, func(int) { other := connect(0); defer other.Close(); must(other.Get(ctx, "x")) })
	read("HashKV", 1, func(int) { must(c.HashKV(ctx, url(0), 0)) })
	read("Hash", 1, func(int) { must(pb.NewMaintenanceClient(c.ActiveConnection()).Hash(ctx, &pb.HashRequest{})) })
	read("snapshot", 1, func(int) { snapshot() })
	write("compact n", 1, 1, func(int) { must(c.Compact(ctx, revision(), v3.WithCompactPhysical())) })
	write("compact 100", 3, 1, func(int) { must(c.Compact(ctx, fill("/k/", 100), v3.WithCompactPhysical())) })
	write("defragment", 1, 1, func(int) { must(c.Defragment(ctx, url(0))) })
	stop(syscall.SIGTERM)
	write("start", 1, 1, func(int) { start(1) })
}

// connections shows what a member keeps for each idle client.
func connections() {
	clients := make([]*v3.Client, n/50)
	write("connect n/50 clients, with 8 calls each", len(clients), 8, func(i int) {
		client := connect(0)
		clients[i] = client
		call, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		lease := must(client.Grant(call, 600)).ID
		must(client.Put(call, key("/c/", i), "", v3.WithLease(lease)))
		must(client.Get(call, key("/c/", i)))
		must(client.Txn(call).Then(v3.OpGet(key("/c/", i))).Commit())
		must(client.TimeToLive(call, lease))
		must(client.MemberList(call))
		must(client.Delete(call, key("/c/", i)))
		must(client.Revoke(call, lease))
	})
	write("disconnect them", len(clients), 8, func(i int) { check(clients[i].Close()) })
}

func three() {
	leader := 0
	for status := must(c.Status(ctx, url(0))); status.Leader != status.Header.MemberId; status = must(c.Status(ctx, url(leader))) {
		leader = (leader + 1) % 3
	}
	idle("idle, per second")
	for role, member := range []int{leader, (leader + 1) % 3} {
		c = connect(member)
		at, id := []string{" at the leader", " at a follower"}[role], must(c.Grant(ctx, 600)).ID
		extra("put, 1 client"+at, 300, 1, func(i int) { must(c.Put(ctx, key("/k/", i), value(i))) })
		extra("put 10 kB, 1 client"+at, 300, 1, func(i int) { must(c.Put(ctx, key("/k/", i), blob(i, 10000))) })
		extra("put 1 MB"+at, 20, 1, func(i int) { must(c.Put(ctx, "large", blob(i, 1_000_000))) })
		read("get, 1 client"+at, 1, func(int) { must(c.Get(ctx, "x")) })
		renewals(at, id)
		read("TimeToLive"+at, 1, func(int) { must(c.TimeToLive(ctx, id)) })
		read("LeaseLeases"+at, 1, func(int) { must(c.Leases(ctx)) })
	}
	probes((leader + 1) % 3)
}
