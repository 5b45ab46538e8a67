package clicontext

import (
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
)

func TestRefreshIsRepeatedAfterALostResponse(t *testing.T) {
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if requests.Add(1) == 1 {
			panic(http.ErrAbortHandler)
		}
		_, _ = w.Write([]byte(`{"access_token": "a", "refresh_token": "next"}`))
	}))
	defer server.Close()
	renewed, err := (&Context{Aegis: server.URL}).refresh(t.Context(), server.Client(), &session{RefreshToken: "old"}, "")
	if err != nil || renewed.RefreshToken != "next" {
		t.Fatalf("got %v, %v", renewed, err)
	}
}
