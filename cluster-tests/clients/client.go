// Uses the API by the client that oapi-codegen has generated: `client URL CA TOKEN`
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"reflect"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect(got, wanted any) {
	if !reflect.DeepEqual(got, wanted) {
		panic(fmt.Sprintf("%v, expected %v", got, wanted))
	}
}

func main() {
	url, ca, token := os.Args[1], os.Args[2], os.Args[3]
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(ca)))
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	client := must(NewClientWithResponses(url,
		WithHTTPClient(&http.Client{Transport: transport}),
		WithRequestEditorFn(func(_ context.Context, request *http.Request) error {
			request.Header.Set("authorization", "Bearer "+token)
			return nil
		})))
	ctx := context.Background()

	made := must(client.GroupsCreateWithResponse(ctx, nil, GroupsCreateJSONRequestBody{Name: "go"}))
	expect(made.StatusCode(), 201)
	shown := must(client.GroupsGetWithResponse(ctx, made.JSON201.Id))
	expect(shown.JSON200, made.JSON201)

	text := func(text string) *string { return &text }
	must(client.ResourcesCreateWithResponse(ctx, "site", nil, ResourcesCreateJSONRequestBody{Name: "go", Target: text("127.0.0.1:9")}))
	resource := must(client.ResourcesGetWithResponse(ctx, "site", "go"))
	expect(resource.JSON200.Target, "127.0.0.1:9")
	known := resource.HTTPResponse.Header.Get("etag")
	revision := &ResourcesUpdateParams{IfMatch: &known}
	changed := must(client.ResourcesUpdateWithResponse(ctx, "site", "go", revision, ResourcesUpdateJSONRequestBody{Description: text("changed")}))
	expect(changed.JSON200.Description, "changed")
	sticky := BalancingPolicy("sticky")
	stale := must(client.ResourcesUpdateWithResponse(ctx, "site", "go", revision, ResourcesUpdateJSONRequestBody{Policy: &sticky}))
	expect([]any{stale.StatusCode(), stale.ApplicationproblemJSONDefault.Reason}, []any{412, "revision_conflict"})

	missing := must(client.GroupsGetWithResponse(ctx, "nowhere")).ApplicationproblemJSONDefault
	expect([]any{missing.Status, missing.Reason}, []any{404, "unknown_group"})
	fmt.Println("go works")
}
