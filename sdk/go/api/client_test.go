package api

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func serve(t *testing.T, handler http.HandlerFunc) *Client {
	firstRetryDelay = 0
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return &Client{HTTP: server.Client(), URLs: URLsAt(server.URL), Token: func(context.Context) (string, error) { return "key", nil }}
}

func TestARetryRepeatsTheKeyAndTheBody(t *testing.T) {
	var seen []string
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		seen = append(seen, r.Header.Get("Idempotency-Key")+" "+string(body))
		if len(seen) == 1 {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		fmt.Fprint(w, "{}")
	})
	for range 2 {
		if _, err := client.ImportProjectImage(t.Context(), "p", "i", &Upload{strings.NewReader("disk"), 4}); err != nil {
			t.Fatal(err)
		}
	}
	if len(seen) != 3 || seen[0] != seen[1] || seen[1] == seen[2] || !strings.HasSuffix(seen[1], " disk") {
		t.Fatalf("requests: %q", seen)
	}
}

func TestOnlyHearthSaysNotFound(t *testing.T) {
	for body, expected := range map[string]bool{`{"error":{"kind":"not_found"}}`: true, "<h1>Not Found</h1>": false} {
		client := serve(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, body, http.StatusNotFound) })
		if _, err := client.GetProject(t.Context(), "p"); err == nil || IsNotFound(err) != expected {
			t.Errorf("%s: %v", body, err)
		}
	}
}

func TestListsFollowTheirPagesAndNamesStayOneSegment(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		pages := map[string]string{
			"/v1/projects/a%2Fb/vms?limit=1000":              `{"items":[{}],"next_page_token":"t"}`,
			"/v1/projects/a%2Fb/vms?limit=1000&page_token=t": `{"items":[{},{}]}`,
		}
		fmt.Fprint(w, pages[r.RequestURI])
	})
	if vms, err := client.AllVms(t.Context(), "a/b"); len(vms) != 3 {
		t.Fatal(vms, err)
	}
}

func TestAnInterruptFinishesTheChangeThatWasSentAndStartsNoOther(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	requests := 0
	client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		requests++
		interrupt()
		// More than the sockets buffer, so that the client reads it after the interrupt.
		fmt.Fprint(w, strings.Repeat(" ", 16<<20), `{"id": "new"}`)
	})
	if vm, err := client.CreateVM(ctx, "p", VmCreate{}); err != nil || vm.ID != "new" {
		t.Fatal(vm, err)
	}
	if _, err := client.CreateVM(ctx, "p", VmCreate{}); err == nil || requests != 1 {
		t.Fatal(requests, err)
	}
}

func TestTheHintDecidesTheReasonOnlyIfTheServerSendsNone(t *testing.T) {
	for fields, expected := range map[string]string{
		`"reason":"exceeds_every_node","hint":"reworded"`:               ReasonExceedsEveryNode,
		`"reason":"resource_exhausted","hint":"no deletion would help"`: "resource_exhausted",
		`"hint":"add a node, because no deletion would help"`:           ReasonExceedsEveryNode,
		`"hint":"request less"`:                                         "resource_exhausted",
	} {
		client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, `{"error":{"kind":"resource_exhausted",`+fields+`}}`, http.StatusTooManyRequests)
		})
		if _, err := client.GetProject(t.Context(), "p"); Reason(err) != expected {
			t.Errorf("%s: %q", fields, Reason(err))
		}
	}
}

func TestARejectedTokenIsRenewedOnce(t *testing.T) {
	for renewed, expected := range map[string]string{"new": "old new", "bad": "old bad", "": "old"} {
		var seen []string
		client := serve(t, func(w http.ResponseWriter, r *http.Request) {
			seen = append(seen, strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "))
			if seen[len(seen)-1] != "new" {
				http.Error(w, `{"error":{"kind":"unauthenticated"}}`, http.StatusUnauthorized)
				return
			}
			fmt.Fprint(w, "{}")
		})
		token := "old"
		client.Token = func(context.Context) (string, error) { return token, nil }
		client.RenewToken = func(_ context.Context, rejected string) bool {
			token = renewed
			return rejected == "old" && renewed != ""
		}
		_, err := client.GetProject(t.Context(), "p")
		if strings.Join(seen, " ") != expected || (err == nil) != (renewed == "new") {
			t.Errorf("renewed to %q: sent %q, got %v", renewed, seen, err)
		}
	}
}
