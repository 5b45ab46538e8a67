// Package live tests both controllers against a real Hearth cluster, which tests/functional/kubernetes starts.
package live

import (
	"context"
	"net/http"
	"os"
	"testing"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

const (
	project = "default"
	cluster = "test"
)

// must turns an error into a panic, so that it can wrap a call with two results.
func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func connect(t *testing.T, projectName, key string) *hearth.Session {
	config := api.ConfigFromEnv()
	if config.URL == "" {
		t.Skip("SKIPPED: needs the cluster of tests/functional/kubernetes")
	}
	config.APIKey = key
	return &hearth.Session{Client: must(api.New(config)), Project: projectName, Cluster: cluster}
}

// ownSession has only the permissions of the documented role.
func ownSession(t *testing.T) *hearth.Session {
	return connect(t, project, os.Getenv("HEARTH_API_KEY"))
}
func adminSession(t *testing.T) *hearth.Session { return connect(t, project, os.Getenv("ADMIN_KEY")) }

func wrongSessions(t *testing.T) map[string]*hearth.Session {
	return map[string]*hearth.Session{
		"an invalid key":            connect(t, project, "hearth-ak-invalid"),
		"another project's key":     connect(t, project, os.Getenv("OTHER_PROJECT_KEY")),
		"that key with its project": connect(t, "other", os.Getenv("OTHER_PROJECT_KEY")),
	}
}

// createVM makes a stopped VM, which takes and releases volumes without a guest.
func createVM(t *testing.T, name, zone, network string) *api.Vm {
	admin := adminSession(t)
	request := api.VmCreate{Name: name, Image: api.Ptr("tiny"), MemoryBytes: api.Ptr[int64](64 << 20), Start: api.Ptr(false), NodeSelector: map[string]string{"zone": zone}}
	if network != "" {
		request.Network = &network
	}
	vm := must(admin.CreateVM(t.Context(), project, request))
	check(admin.Wait(t.Context(), project, vm.Operation))
	return must(admin.GetVM(t.Context(), project, name))
}

// A crashingTransport delivers some requests, and loses the response to the last one.
type crashingTransport struct {
	next      http.RoundTripper
	isLast    func(*http.Request) bool
	crash     context.CancelFunc
	isCrashed bool
}

func (c *crashingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	if c.isCrashed {
		return nil, context.Canceled
	}
	response, err := c.next.RoundTrip(request)
	if err != nil || !c.isLast(request) {
		return response, err
	}
	response.Body.Close()
	c.isCrashed = true
	c.crash()
	return nil, context.Canceled
}

// crashAt runs a call in a new controller, and returns whether that has crashed.
func crashAt(t *testing.T, isLast func(*http.Request) bool, call func(context.Context, *hearth.Session) error) bool {
	t.Helper()
	ctx, crash := context.WithCancel(t.Context())
	defer crash()
	session := ownSession(t)
	transport := &crashingTransport{next: session.HTTP.Transport, isLast: isLast, crash: crash}
	session.HTTP.Transport = transport
	if err := call(ctx, session); err != nil && !transport.isCrashed {
		t.Fatal(err)
	}
	return transport.isCrashed
}

// withCrashes repeats a call until it ends: with a crash at its first request, then at its second, and so on. Then it
// repeats the finished call.
func withCrashes(t *testing.T, call func(context.Context, *hearth.Session) error) {
	t.Helper()
	for budget := 1; ; budget++ {
		remaining := budget
		isLast := func(*http.Request) bool {
			remaining--
			return remaining == 0
		}
		if !crashAt(t, isLast, call) {
			break
		}
	}
	crashAt(t, func(*http.Request) bool { return false }, call)
}
