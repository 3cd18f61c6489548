// Uses the Go client that tests/foreign/openapi generates. The argument is the URL of a member.
package main

import (
	"context"
	"log"
	"os"
	"strings"
)

const (
	key    = "/go//a +%?ü"
	binary = "application/octet-stream"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func expect[T comparable](got, want T) {
	if got != want {
		log.Panicf("got %v, want %v", got, want)
	}
}

func main() {
	ctx := context.Background()
	client := must(NewClientWithResponses(os.Args[1]))
	var etag string
	for _, value := range []string{"\xff\x00", "", "blue"} {
		put := must(client.PutKeyWithBodyWithResponse(ctx, key, nil, binary, strings.NewReader(value)))
		expect(put.StatusCode(), 200)
		get := must(client.GetKeyWithResponse(ctx, key, nil))
		expect(string(get.Body), value)
		etag = get.HTTPResponse.Header.Get("ETag")
	}
	condition := &PutKeyByQueryParams{Key: key, IfMatch: &etag}
	for _, status := range []int{200, 412} {
		swap := must(client.PutKeyByQueryWithBodyWithResponse(ctx, condition, binary, strings.NewReader("red")))
		expect(swap.StatusCode(), status)
	}
	prefix := "/go/"
	page := must(client.ListKeysWithResponse(ctx, &ListKeysParams{Key: &prefix, Prefix: true})).JSON200
	expect(len(page.Kvs), 1)
	expect(*page.Kvs[0].Key, key)
	expect(*page.Kvs[0].Value, "red")
	expect(must(client.DeleteKeyWithResponse(ctx, key, nil)).JSON200.Deleted, 1)
	expect(must(client.GetKeyWithResponse(ctx, key, nil)).StatusCode(), 404)
}
