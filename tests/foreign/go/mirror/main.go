// Mirror keeps a copy of the prefix app/ for ../../mirrors.rs. It prints "keys JSON" after each change, and
// "error TEXT" for each error. Its argument selects how it watches: clientv3 or header.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	prefix = "app/"
	pause  = 200 * time.Millisecond
)

type mirror struct {
	client   *clientv3.Client
	keys     map[string]string
	revision int64
}

func report(err error) {
	fmt.Println("error", err)
	time.Sleep(pause)
}

func (m *mirror) list() error {
	response, err := m.client.Get(context.Background(), prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	m.keys, m.revision = map[string]string{}, response.Header.Revision
	for _, pair := range response.Kvs {
		m.keys[string(pair.Key)] = string(pair.Value)
	}
	m.apply(nil)
	return nil
}

func (m *mirror) apply(events []*clientv3.Event) {
	for _, event := range events {
		if event.Type == clientv3.EventTypeDelete {
			delete(m.keys, string(event.Kv.Key))
		} else {
			m.keys[string(event.Kv.Key)] = string(event.Kv.Value)
		}
	}
	text, err := json.Marshal(m.keys)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("keys %s\n", text)
}

// watchWithLibrary leaves resuming to clientv3, and returns the error that ends the watch.
func (m *mirror) watchWithLibrary() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	for response := range m.client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(m.revision+1)) {
		if err := response.Err(); err != nil {
			return err
		}
		m.apply(response.Events)
	}
	log.Fatal("the channel was closed without an error")
	return nil
}

// watchByHeader resumes from the revision in the last header, as Apache APISIX does, until that is compacted.
func (m *mirror) watchByHeader() error {
	for {
		response, err := m.firstResponse()
		switch {
		case err != nil:
			report(err)
		case response.CompactRevision != 0:
			return rpctypes.ErrCompacted
		case response.Canceled:
			report(fmt.Errorf("cancelled: %s", response.CancelReason))
		default:
			m.apply(response.Events)
			m.revision = response.Header.Revision
		}
	}
}

// firstResponse opens a stream and breaks it after the first events, so that every header is relied on.
func (m *mirror) firstResponse() (*pb.WatchResponse, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := pb.NewWatchClient(m.client.ActiveConnection()).Watch(ctx)
	if err != nil {
		return nil, err
	}
	create := &pb.WatchCreateRequest{
		Key:           []byte(prefix),
		RangeEnd:      []byte(clientv3.GetPrefixRangeEnd(prefix)),
		StartRevision: m.revision + 1,
	}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	if err := stream.Send(request); err != nil {
		return nil, err
	}
	for {
		response, err := stream.Recv()
		if err != nil || response.Canceled || len(response.Events) > 0 {
			return response, err
		}
	}
}

func main() {
	// With gRPC's own back-off, reconnecting after an outage would take about as long as the outage.
	reconnect := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: pause, Multiplier: 1, MaxDelay: pause},
		MinConnectTimeout: 20 * time.Second,
	}
	config := clientv3.Config{
		Endpoints:   strings.Split(os.Getenv("KVD_ENDPOINTS"), ","),
		Username:    "app",
		Password:    "secret",
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect)},
	}
	client, err := clientv3.New(config)
	for err != nil {
		report(err)
		client, err = clientv3.New(config)
	}
	m := &mirror{client: client}
	watch := map[string]func() error{"clientv3": m.watchWithLibrary, "header": m.watchByHeader}[os.Args[1]]
	for {
		err := m.list()
		if err == nil {
			err = watch()
		}
		report(err)
	}
}
