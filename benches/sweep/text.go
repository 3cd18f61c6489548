// The groups for the HTTP APIs and the command-line tools.

package main

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"net/http"
	"os"
	"strings"
	"syscall"

	v3 "go.etcd.io/etcd/client/v3"
)

func b64(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }

func span(under string) string {
	return fmt.Sprintf(`"key":%q,"range_end":%q`, b64(under), b64(v3.GetPrefixRangeEnd(under)))
}

// events reads a stream until it has held the word that often.
func events(response *http.Response, word string, count int) {
	defer response.Body.Close()
	for lines := bufio.NewReader(response.Body); count > 0; {
		count -= strings.Count(must(lines.ReadString('\n')), word)
	}
}

func gateway() {
	fill("/k/", n)
	settle()
	post := func(path, format string, args ...any) {
		fetch("POST", url(0)+"/v3/"+path, fmt.Sprintf(format, args...))
	}
	read("v3 get", 8, func(i int) { post("kv/range", `{"key":%q}`, b64(key("/k/", pick(i, n)))) })
	read("v3 get on a new connection", 8, func(i int) { fetch("POST", url(0)+"/v3/kv/range", `{"key":"eA=="}`, "Connection", "close") })
	read("v3 prefix of 100", 4, func(i int) { post("kv/range", "{%s}", span(folder(i, 100))) })
	read("v3 list n", 1, func(int) { post("kv/range", "{%s}", span("/k/")) })
	read("v3 list n, keys only", 1, func(int) { post("kv/range", `{%s,"keys_only":true}`, span("/k/")) })
	read("v3 watch catches up on n", 1, func(int) {
		events(request("POST", url(0)+"/v3/watch", `{"create_request":{`+span("/k/")+`,"start_revision":1}}`), `"mod_revision"`, n)
	})
	extra("v3 put", 2000, 8, func(i int) { post("kv/put", `{"key":%q,"value":%q}`, b64(key("/j/", i)), b64(value(i))) })
	extra("v3 txn of 128 puts", 100, 4, func(i int) {
		var puts []string
		for j := range 128 {
			puts = append(puts, fmt.Sprintf(`{"request_put":{"key":%q,"value":%q}}`, b64(key("/j/", j)), b64(value(i+j))))
		}
		post("kv/txn", `{"success":[%s]}`, strings.Join(puts, ","))
	})
	write("v3 put 1 MB", 20, 1, func(i int) { post("kv/put", `{"key":"%s","value":"%s"}`, b64("large"), b64(blob(i, 1_000_000))) })
	read("v3 get 1 MB", 1, func(int) { post("kv/range", `{"key":%q}`, b64("large")) })
	id := must(c.Grant(ctx, 3000)).ID
	read("v3 keep-alive", 8, func(int) { post("lease/keepalive", `{"ID":"%d"}`, id) })
	whole("v3 put to 100 watchers", 50, func() {
		var streams []*http.Response
		for range 100 {
			streams = append(streams, request("POST", url(0)+"/v3/watch", `{"create_request":{`+span("/fan/")+`}}`))
		}
		each(50, 1, func(i int) { must(c.Put(ctx, "/fan/x", value(i))) })
		each(100, 100, func(i int) { events(streams[i], `"mod_revision"`, 50) })
	})
	if product() == "etcd" {
		return
	}
	v1 := url(0) + "/v1/kv?key="
	read("v1 get", 8, func(i int) { fetch("GET", v1+key("/k/", pick(i, n)), "") })
	read("v1 get 1 MB", 1, func(int) { fetch("GET", v1+"large", "") })
	read("v1 prefix of 100", 4, func(i int) { fetch("GET", v1+folder(i, 100)+"&prefix", "") })
	read("v1 list 1000 of n", 1, func(int) { fetch("GET", v1+"/k/&prefix&limit=1000", "") })
	read("v1 list n", 1, func(int) { fetch("GET", v1+"/k/&prefix", "") })
	read("v1 folders of n", 1, func(int) { fetch("GET", v1+"/k/&prefix&separator=/", "") })
	read("v1 sizes of folders of n", 1, func(int) { fetch("GET", url(0)+"/v1/folders?prefix=/k/&depth=1", "") })
	read("v1 watch catches up on n", 1, func(int) { events(request("GET", v1+"/k/&prefix&watch&revision=1", ""), "event: put", n) })
	read("v1 watch starts with n", 1, func(int) { events(request("GET", v1+"/k/&prefix&watch&initial", ""), "event: put", n) })
	read("v1 long poll of 100, behind n", 1, func(i int) { fetch("GET", v1+folder(i, 100)+"&prefix&wait=5s&after=1", "") })
	extra("v1 put", 2000, 8, func(i int) { fetch("PUT", v1+key("/j/", i), value(i)) })
	extra("v1 put with a TTL", 2000, 8, func(i int) { fetch("PUT", v1+key("/j/", i%100)+"&ttl=600s", value(i)) })
}

// v2 runs only on kvd, because etcd 3.6 has removed that API.
func v2() {
	if product() == "etcd" {
		return
	}
	stop(syscall.SIGTERM)
	start(1, "--enable-v2")
	keys, form := url(0)+"/v2/keys", []string{"Content-Type", "application/x-www-form-urlencoded"}
	write("set n/10", n/10, 32, func(i int) { fetch("PUT", keys+key("/k/", i), "value="+value(i), form...) })
	read("get", 8, func(i int) { fetch("GET", keys+key("/k/", pick(i, n/10)), "") })
	read("list the top of n/10", 1, func(int) { fetch("GET", keys+"/k", "") })
	read("list n/10 recursively", 1, func(int) { fetch("GET", keys+"/k?recursive=true&sorted=true", "") })
	read("statistics", 1, func(int) { fetch("GET", url(0)+"/v2/stats/store", "") })
	write("append to a queue", n/50, 8, func(i int) { fetch("POST", keys+"/queue", "value="+value(i), form...) })
	read("list the queue", 1, func(int) { fetch("GET", keys+"/queue?sorted=true", "") })
	extra("set with a TTL", 2000, 8, func(i int) { fetch("PUT", keys+key("/t/", i%100), "ttl=600&value="+value(i), form...) })
	extra("delete n/10 recursively", 1, 1, func(int) { fetch("DELETE", keys+"/k?recursive=true", "") })
}

func tools() {
	ctl, utl := toolPath("ctl"), toolPath("utl")
	command := func(program, line string) func(int) {
		return func(int) {
			if program == ctl {
				tool(program, append(strings.Fields(line), "--command-timeout=100s", "--endpoints="+url(0), fmt.Sprint("--insecure-skip-tls-verify=", *secure))...)
			} else {
				tool(program, strings.Fields(line)...)
			}
		}
	}
	reads := func(program string, lines ...string) {
		for _, line := range lines {
			read(line, 1, command(program, line))
		}
	}
	once := func(program, line string) { extra(line, 1, 1, command(program, line)) }
	fill("/k/", n)
	old := revision()
	fill("/k/", n/2)
	settle()
	reads(ctl, "version", "get x", "endpoint health", "endpoint status -w table", "member list", "get /k/ --prefix", "get /k/ --prefix --keys-only",
		"get /k/ --prefix --print-value-only", "get /k/ --prefix --hex", "get /k/ --prefix -w json", "get /k/ --prefix -w fields", "get /k/ --prefix -w protobuf")
	extra("put x y", 10, 1, command(ctl, "put x y"))
	write("snapshot save", 1, 1, command(ctl, "snapshot save snapshot.db"))
	if product() == "kvd" {
		reads(ctl, "doctor", "top --once", "tree /k/", "tree --by=size", "find team-0001/app-1/part-1/", "history /k/", "export /k/")
		read("history of one key", 1, command(ctl, "history "+key("/k/", 0)))
		read("diff of n/2", 1, command(ctl, fmt.Sprint("diff /k/ --from=", old)))
		command(ctl, "export /k/")(0)
		check(os.WriteFile("keys.jsonl", []byte(strings.ReplaceAll(string(must(os.ReadFile("out"))), `"/k/`, `"/i/`)), 0o600))
		once(ctl, "import keys.jsonl")
		extra("import again", 1, 1, command(ctl, "import keys.jsonl"))
		extra("revert n/2", 1, 1, command(ctl, fmt.Sprint("revert /k/ --yes --to=", old)))
		once(ctl, "cp /k/ /c/")
		extra("mv there and back", 2, 1, func(i int) { command(ctl, []string{"mv /k/ /m/", "mv /m/ /k/"}[i])(0) })
		extra("undo one put", 1, 1, command(ctl, fmt.Sprint("revert --yes --undo=", must(c.Put(ctx, "x", "z")).Header.Revision)))
		check(os.Mkdir("settings", 0o700))
		for i := range n / 10 {
			check(os.WriteFile(fmt.Sprint("settings/", i), []byte(value(i)), 0o600))
		}
		write("import n/10 files", 1, 1, command(ctl, "import settings/ --prefix=/a/"))
		check(os.WriteFile("settings/0", nil, 0o600))
		extra("apply one change in n/10 files", 1, 1, command(ctl, "apply settings/ --prefix=/a/ --prune --yes"))
	}
	once(ctl, "del /k/ --prefix --prev-kv")
	stop(syscall.SIGTERM)
	resting = 0
	write("snapshot restore", 1, 1, command(utl, "snapshot restore snapshot.db --data-dir=restored"))
	reads(utl, "snapshot status snapshot.db", "hashkv snapshot.db")
	once(utl, "defrag --data-dir=restored")
	if product() == "kvd" {
		reads(utl, "check restored", "hashkv restored", "dump store restored")
		once(utl, "snapshot save offline.db --data-dir=restored")
	}
}
