package api

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// vmCluster is the metadata service and the API at once. It accepts only the access token that it issued last.
type vmCluster struct {
	exchanges int
	isLinked  bool
}

func (c *vmCluster) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.Method + " " + r.URL.Path {
	case "PUT /latest/api/token":
		fmt.Fprint(w, "session")
	case "GET /latest/identity/token":
		if r.Header.Get("X-Aws-Ec2-Metadata-Token") == "session" {
			fmt.Fprint(w, "header.eyJzdWIiOiJ2bS0xIn0.signature")
		}
	case "POST /oauth2/token":
		if !c.isLinked || r.FormValue("client_id") != "service-account/shop/robot" || !strings.HasPrefix(r.FormValue("subject_token"), "header.") {
			http.Error(w, `{"error": {"kind": "not_found"}}`, http.StatusNotFound)
			return
		}
		c.exchanges++
		fmt.Fprintf(w, `{"access_token": "token-%d", "expires_in": 600}`, c.exchanges)
	default:
		if r.Header.Get("Authorization") != fmt.Sprintf("Bearer token-%d", c.exchanges) {
			http.Error(w, `{"error": {"kind": "unauthenticated"}}`, http.StatusUnauthorized)
			return
		}
		fmt.Fprint(w, `{}`)
	}
}

func clientInVM(t *testing.T, cluster *vmCluster) *Client {
	server := httptest.NewServer(cluster)
	t.Cleanup(server.Close)
	original := metadataURL
	metadataURL = server.URL + "/latest"
	t.Cleanup(func() { metadataURL = original })
	client, err := New(Config{URL: "https://127.0.0.1", ServiceAccount: "shop/robot"})
	if err != nil {
		t.Fatal(err)
	}
	client.URLs = URLsAt(server.URL)
	return client
}

func TestAVMSignsInOnceAndAgainWhenItsTokenIsRejected(t *testing.T) {
	cluster := &vmCluster{isLinked: true}
	client := clientInVM(t, cluster)
	get := func(wantExchanges int) {
		t.Helper()
		if _, err := client.GetVM(context.Background(), "shop", "web"); err != nil || cluster.exchanges != wantExchanges {
			t.Fatalf("%d exchanges, want %d; error: %v", cluster.exchanges, wantExchanges, err)
		}
	}
	get(1)
	get(1)
	cluster.exchanges = 10
	get(11)

	if id, err := OwnVMID(context.Background()); id != "vm-1" {
		t.Fatalf("the VM's ID is %q: %v", id, err)
	}
}

func TestAFailedSignInIsNotAMissingResource(t *testing.T) {
	_, err := clientInVM(t, &vmCluster{}).GetVM(context.Background(), "shop", "web")
	if err == nil || IsNotFound(err) || !strings.Contains(err.Error(), "hearth iam link list") {
		t.Fatal(err)
	}
}

func TestCredentialsMustBeUnambiguous(t *testing.T) {
	for _, config := range []Config{{}, {APIKey: "key", ServiceAccount: "shop/robot"}, {ServiceAccount: "robot"}} {
		config.URL = "https://127.0.0.1"
		if _, err := New(config); err == nil {
			t.Errorf("%+v was accepted", config)
		}
	}
}
