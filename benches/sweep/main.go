// Measures the CPU time, memory and threads of about 270 operations, and prints a line of JSON for each.
//
// Each group of operations gets fresh members in a network namespace. The server's tools must be in its
// directory. Arguments after the flags are passed to the members. Requires Linux, ip and root:
//
//	go -C benches/sweep run . -server "$PWD/target/release/kvd" -groups range,txn
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
)

var (
	server    = flag.String("server", "", "the kvd or etcd binary, as an absolute path")
	size      = flag.Int("n", 100000, "keys or leases in a large store; other sizes are fractions of it")
	valueSize = flag.Int("value", 200, "mean size of an ordinary value")
	seed      = flag.Int64("seed", 1, "chooses keys, values and their order")
	chosen    = flag.String("groups", "", "comma list (default: all)")
	isListing = flag.Bool("list", false, "print the names of the groups, and exit")
	pattern   = flag.String("rows", "", "regular expression: only these rows are timed")
	budget    = flag.Duration("budget", 150*time.Millisecond, "CPU time after which a repeatable operation stops")
	secure    = flag.Bool("tls", false, "clients use TLS, with a certificate that each member makes for itself")
	profile   = flag.String("profile", "", "a directory for a perf profile of each row, as an absolute path")

	ctx       = context.Background()
	n         int
	random    *rand.Rand
	noise     = make([]byte, 4<<20)
	wanted    *regexp.Regexp
	group     string
	hasFailed bool
	members   []*exec.Cmd
	c         *v3.Client
	kv        pb.KVClient
	resting   float64       // the share of a core that the members use when they are idle
	toolCPU   time.Duration // of the tools that the current row has run
	toolKiB   int64
)

var groups = []struct {
	name    string
	members int
	run     func()
}{{"range", 1, ranges}, {"txn", 1, txns}, {"widetxn", 1, wideTxns}, {"history", 1, histories}, {"large", 1, large}, {"watch", 1, watches}, {"lease", 1, leases},
	{"lock", 1, locks}, {"auth", 1, auth}, {"upkeep", 1, upkeep}, {"connections", 1, connections},
	{"http", 1, gateway}, {"v2", 1, v2}, {"tool", 1, tools}, {"three", 3, three}}

// result is a row of the output. Times are per operation.
type result struct {
	Server    string  `json:"server"`
	Operation string  `json:"operation"`
	Count     int     `json:"count"`
	MemberUS  float64 `json:"member_us"`
	ToolUS    float64 `json:"tool_us"`
	MemberKiB int64   `json:"member_kib"`
	ToolKiB   int64   `json:"tool_kib"`
	Requests  float64 `json:"tool_requests"`
	Threads   int64   `json:"threads"`
}

func product() string {
	if strings.HasPrefix(filepath.Base(*server), "etcd") {
		return "etcd"
	}
	return "kvd"
}

// toolPath returns the path of the server's tool whose name ends with suffix, such as "ctl".
func toolPath(suffix string) string {
	stem := map[string]string{"etcd": "etcd", "kvd": "kv"}[product()]
	return filepath.Join(filepath.Dir(*server), stem+suffix)
}

func reportFailure(name, failure string) {
	log.Printf("%s failed: %s", name, failure)
	hasFailed = true
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T { check(err); return value }

func expect[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v instead of %v", got, want))
	}
}

// try turns a panic of f into a text.
func try(f func()) (failure string) {
	defer func() {
		if p := recover(); p != nil {
			failure = fmt.Sprintf("%.150s", strings.Join(strings.Fields(fmt.Sprint(p)), " "))
		}
	}()
	f()
	return
}

// each calls f with 0 to count-1, from several workers.
func each(count, workers int, f func(i int)) {
	var next atomic.Int64
	var failure atomic.Value
	var all sync.WaitGroup
	for range workers {
		all.Go(func() {
			for i := int(next.Add(1)) - 1; i < count && failure.Load() == nil; i = int(next.Add(1)) - 1 {
				if text := try(func() { f(i) }); text != "" {
					failure.Store(text)
				}
			}
		})
	}
	all.Wait()
	if text := failure.Load(); text != nil {
		panic(text)
	}
}

func url(member int) string {
	return fmt.Sprintf("%s://127.0.0.1:%d", map[bool]string{false: "http", true: "https"}[*secure], 2379+10*member)
}

func selfSigned() *tls.Config {
	if !*secure {
		return nil
	}
	return &tls.Config{InsecureSkipVerify: true}
}

func connect(member int, login ...string) *v3.Client {
	login = append(login, "", "")
	return must(v3.New(v3.Config{Endpoints: []string{url(member)}, TLS: selfSigned(), Logger: zap.NewNop(), Username: login[0], Password: login[1]}))
}

func start(count int, flags ...string) {
	var cluster []string
	for i := range count {
		cluster = append(cluster, fmt.Sprintf("m%d=http://127.0.0.1:%d", i, 2380+10*i))
	}
	for i := range count {
		name, peer, _ := strings.Cut(cluster[i], "=")
		member := exec.Command(*server, slices.Concat([]string{"--name", name, "--data-dir", name, "--listen-client-urls", url(i), "--advertise-client-urls", url(i),
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(cluster, ","),
			"--quota-backend-bytes", "8000000000", fmt.Sprint("--auto-tls=", *secure)}, flags, flag.Args())...)
		member.Stderr = must(os.Create(name + ".log"))
		check(member.Start())
		members = append(members, member)
	}
	for i := range count {
		for end := time.Now().Add(2 * time.Minute); try(func() { fetch("GET", url(i)+"/health", "") }) != ""; time.Sleep(200 * time.Millisecond) {
			expect(time.Now().Before(end), true)
		}
	}
	c = connect(0)
	kv = pb.NewKVClient(c.ActiveConnection())
}

func stop(signal os.Signal) {
	if c != nil {
		c.Close()
	}
	for _, member := range members {
		member.Process.Signal(signal)
		member.Wait()
	}
	members, c = nil, nil
}

var web = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64, DisableCompression: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}

func request(method, url, body string, headers ...string) *http.Response {
	r := must(http.NewRequest(method, url, strings.NewReader(body)))
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	response := must(web.Do(r))
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		panic(response.Status + " " + string(must(io.ReadAll(response.Body))))
	}
	return response
}

// fetch returns the length of the response.
func fetch(method, url, body string, headers ...string) int64 {
	response := request(method, url, body, headers...)
	defer response.Body.Close()
	return must(io.Copy(io.Discard, response.Body))
}

// tool runs a program with its output in the file "out".
func tool(program string, args ...string) {
	var complaints bytes.Buffer
	// A child's rusage includes the peak memory of its parent, so poll the child instead.
	command := exec.Command(program, args...)
	command.Stdout, command.Stderr = must(os.Create("out")), &complaints
	defer command.Stdout.(*os.File).Close()
	check(command.Start())
	done := make(chan error)
	go func() { done <- command.Wait() }()
	for {
		select {
		case err := <-done:
			toolCPU += command.ProcessState.UserTime() + command.ProcessState.SystemTime()
			if err != nil {
				panic(complaints.String())
			}
			return
		case <-time.After(10 * time.Millisecond):
			toolKiB = max(toolKiB, statusField(command.Process.Pid, "VmHWM"))
		}
	}
}

// statusField returns a number from the kernel's status of a process, or 0 if the process has exited.
func statusField(pid int, name string) (number int64) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), name+":")
	fmt.Sscan(rest, &number)
	return
}

// toolRequests returns the member's count of gRPC calls. It is 0 in the groups without tools, whose calls are fixed.
func toolRequests() (sum float64) {
	if group != "tool" || len(members) == 0 {
		return 0
	}
	response := request("GET", url(0)+"/metrics", "")
	defer response.Body.Close()
	for line := range strings.Lines(string(must(io.ReadAll(response.Body)))) {
		if fields := strings.Fields(line); strings.HasPrefix(line, "grpc_server_started_total") {
			sum += must(strconv.ParseFloat(fields[len(fields)-1], 64))
		}
	}
	return
}

func cpu() (sum time.Duration) {
	for _, member := range members {
		var t unix.Timespec
		unix.ClockGettime(int32(^member.Process.Pid<<3|2), &t) // the CPU clock of that process
		sum += time.Duration(t.Nano())
	}
	return
}

// settle waits for work that the members have put off, such as a flush.
func settle() {
	time.Sleep(1100 * time.Millisecond)
	for range 100 {
		before := cpu()
		time.Sleep(200 * time.Millisecond)
		if cpu()-before <= time.Duration(len(members))*5*time.Millisecond {
			return
		}
	}
}

// rest measures the cost of idling, which rows leave out, because it would grow with the time that they wait.
func rest() {
	settle()
	resting = 1
	for range 3 {
		before, began := cpu(), time.Now()
		time.Sleep(time.Second)
		resting = min(resting, (cpu()-before).Seconds()/time.Since(began).Seconds())
	}
}

// measure prints the row of f, which returns its number of operations.
func measure(name string, f func() int) {
	name = group + "/" + name
	for _, member := range members {
		os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", member.Process.Pid), []byte("5"), 0) // resets the peak
	}
	if *profile != "" {
		perf := exec.Command("perf", "record", "-q", "-F", "3000", "-o", filepath.Join(*profile, regexp.MustCompile(`\W+`).ReplaceAllString(name, "-")))
		for _, member := range members {
			perf.Args = append(perf.Args, "-p", strconv.Itoa(member.Process.Pid))
		}
		check(perf.Start())
		time.Sleep(3 * time.Second)
		defer func() { perf.Process.Signal(os.Interrupt); perf.Wait() }()
	}
	toolCPU, toolKiB = 0, 0
	requestsBefore := toolRequests()
	count, before, began := 0, cpu(), time.Now()
	if failure := try(func() { count = f() }); failure != "" {
		reportFailure(name, failure)
		return
	}
	microsecondsEach := func(d time.Duration) float64 { return float64(d.Nanoseconds()/int64(count)) / 1000 }
	idleCPU := time.Duration(resting * float64(time.Since(began)))
	row := result{
		Server: product(), Operation: name, Count: count,
		MemberUS: microsecondsEach(cpu() - before - idleCPU), ToolUS: microsecondsEach(toolCPU), ToolKiB: toolKiB,
	}
	for _, member := range members {
		row.MemberKiB = max(row.MemberKiB, statusField(member.Process.Pid, "VmHWM"))
		row.Threads = max(row.Threads, statusField(member.Process.Pid, "Threads"))
	}
	row.Requests = (toolRequests() - requestsBefore) / float64(count)
	check(json.NewEncoder(os.Stdout).Encode(row))
}

func isWanted(name string) bool { return wanted.MatchString(group + "/" + name) }

// read times an operation that changes nothing: once to warm up, and then until the budget is spent.
func read(name string, workers int, f func(i int)) {
	if !isWanted(name) {
		return
	}
	try(func() { f(0) })
	measure(name, func() (count int) {
		for before, began := cpu(), time.Now(); count == 0 || cpu()-before+toolCPU < *budget && time.Since(began) < 30**budget; {
			batch := max(workers, min(count/2, 200))
			each(batch, workers, func(i int) { f(count + i) })
			count += batch
		}
		return
	})
}

// write times a fixed number of operations, with the work that they leave behind. Later rows may depend on them, so they always run.
func write(name string, count, workers int, f func(i int)) {
	whole(name, count, func() { each(count, workers, f) })
}

// extra is like write, for operations that other rows do not need.
func extra(name string, count, workers int, f func(i int)) {
	if isWanted(name) {
		write(name, count, workers, f)
	}
}

// whole is like write, for a function that performs all the operations.
func whole(name string, count int, f func()) {
	if !isWanted(name) {
		if failure := try(f); failure != "" {
			reportFailure(name, failure)
		}
		return
	}
	if *pattern != "" {
		settle()
	}
	measure(name, func() int { f(); settle(); return count })
}

// pick returns a number below limit that depends only on the seed and i.
func pick(i, limit int) int {
	return int((uint64(i) + uint64(*seed)<<32) * 0x9e3779b97f4a7c15 >> 20 % uint64(limit))
}

func blob(i, length int) string { return string(noise[pick(i, len(noise)-length):][:length]) }
func value(i int) string        { return blob(i, *valueSize/2+pick(i, *valueSize+1)) }

// key returns keys in ascending order, in folders of 10, 100 and 1,000.
func key(prefix string, i int) string {
	return fmt.Sprintf("%steam-%04d/app-%d/part-%d/item-%d-%06x", prefix, i/1000, i/100%10, i/10%10, i%10, pick(i, 1<<24))
}

// fill writes keys in random order, and returns the revision.
func fill(prefix string, count int, options ...v3.OpOption) int64 {
	batches, salt := slices.Collect(slices.Chunk(random.Perm(count), min(128, max(1, 700000 / *valueSize)))), random.Intn(1<<20)
	each(len(batches), 4, func(b int) {
		var puts []v3.Op
		for _, i := range batches[b] {
			puts = append(puts, v3.OpPut(key(prefix, i), value(i+salt), options...))
		}
		must(c.Txn(ctx).Then(puts...).Commit())
	})
	return revision()
}

func revision() int64 { return must(c.Get(ctx, "none")).Header.Revision }

// runIsolated runs this program again in a temporary directory, and in namespaces of its own, so that no port
// collides and no member outlives it.
func runIsolated() error {
	directory, err := os.MkdirTemp("", "kvd-sweep")
	if err != nil {
		return err
	}
	arguments := []string{"--net", "--pid", "--fork", "--kill-child", "--mount-proc", must(os.Executable())}
	child := exec.Command("unshare", append(arguments, os.Args[1:]...)...)
	child.Dir = directory
	child.Env = append(os.Environ(), "KVD_SWEEP_ISOLATED=1")
	child.Stdout = os.Stdout
	child.Stderr = os.Stderr
	return errors.Join(child.Run(), os.RemoveAll(directory))
}

func main() {
	flag.Parse()
	if *isListing {
		for _, g := range groups {
			fmt.Println(g.name)
		}
		return
	}
	if !filepath.IsAbs(*server) {
		log.Fatal("set -server to the absolute path of kvd or etcd")
	}
	if os.Getenv("KVD_SWEEP_ISOLATED") == "" {
		if err := runIsolated(); err != nil {
			log.Fatal(err)
		}
		return
	}
	check(os.Unsetenv("KVD_SWEEP_ISOLATED"))
	check(exec.Command("ip", "link", "set", "lo", "up").Run())
	n, wanted = *size, regexp.MustCompile(*pattern)
	letters := rand.New(rand.NewSource(*seed))
	for i := range noise {
		noise[i] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_"[letters.Intn(64)]
	}
	for _, g := range groups {
		if *chosen != "" && !slices.Contains(strings.Split(*chosen, ","), g.name) {
			continue
		}
		group, random = g.name, rand.New(rand.NewSource(*seed))
		check(os.Mkdir(group, 0o700))
		check(os.Chdir(group))
		if failure := try(func() { start(g.members); rest(); g.run() }); failure != "" {
			reportFailure(group, failure)
		}
		stop(syscall.SIGKILL)
		check(os.Chdir(".."))
		check(os.RemoveAll(group))
	}
	if hasFailed {
		os.Exit(1)
	}
}
