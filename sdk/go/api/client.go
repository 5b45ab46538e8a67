// Package api is the Go client of Hearth's REST API. See docs/guides/go-sdk.md.
//
// Its operations and types are generated from the OpenAPI documents, which describe each field.
package api

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"
)

const (
	// With the delays doubling, a request is retried for about half a minute.
	maxAttempts      = 8
	maxResponseBytes = 64 << 20
	// How long the response to a change is still awaited after its context has ended.
	gracePeriod = 30 * time.Second
)

var firstRetryDelay = 250 * time.Millisecond

// A Client is safe for concurrent use.
type Client struct {
	HTTP *http.Client
	// URLs has the base URL of each service, by the name of its OpenAPI document.
	URLs map[string]string
	// Token returns an API key, or an access token that is still valid.
	Token func(context.Context) (string, error)
	// RenewToken, if set, is called after a 401, for example because the signing key was replaced. If it returns true, Token
	// has a replacement for the rejected token, and the request is repeated once.
	RenewToken func(ctx context.Context, rejected string) bool
	// UserAgent names the program. Default: hearth-go.
	UserAgent string

	dryRun *journal
}

// URLsAt returns the services' base URLs at a cluster's API address.
func URLsAt(address string) map[string]string {
	address = strings.TrimRight(address, "/")
	return map[string]string{"aegis": address, "plasmavmc": address, "flashdns": address + "/services/flashdns", "flaredb": address}
}

// An Upload is a request body that can be sent more than once.
type Upload struct {
	Content io.ReaderAt
	Size    int64
}

// Ptr returns a pointer to a value, for optional fields.
func Ptr[T any](v T) *T { return &v }

// A Param is a query parameter. One with an empty value is left out.
type Param struct {
	Name  string
	Value any
}

type request struct {
	service, method string
	path            []string
	query           []Param
	body            any
	upload          *Upload
	hasDryRun       bool
	writeBack       *writeBack
}

// Do calls an operation that has no method. The path is given in segments, such as {"v1", "nodes"}. The body and the result
// are JSON, and either may be nil.
func (c *Client) Do(ctx context.Context, service, method string, path []string, body, result any, query ...Param) error {
	return c.do(ctx, request{service: service, method: method, path: path, query: query, body: body, hasDryRun: true}, result)
}

func call[T any](ctx context.Context, c *Client, r request) (*T, error) {
	result := new(T)
	if err := c.do(ctx, r, result); err != nil {
		return nil, err
	}
	return result, nil
}

func (c *Client) do(ctx context.Context, r request, result any) error {
	if c.IsDryRun() {
		return c.try(ctx, r, result)
	}
	if r.writeBack != nil {
		body, err := c.withUnknownFields(ctx, r)
		if err != nil {
			return err
		}
		r.body = body
	}
	return c.retry(ctx, r, result)
}

// retry repeats a request while the cluster is unavailable. All attempts carry one idempotency key, so a change is made once.
func (c *Client) retry(ctx context.Context, r request, result any) error {
	sending := ctx
	if c.isChange(r) && r.upload == nil && ctx.Err() == nil {
		// The server completes a change whether or not the caller waits, and only the response says what it has created.
		var cancel context.CancelFunc
		sending, cancel = context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(ctx, func() { time.AfterFunc(gracePeriod, cancel) })()
	}
	key, delay := rand.Text(), firstRetryDelay
	var previous error
	mayRenew := c.RenewToken != nil
	for attempt := 1; ; attempt++ {
		prepared, err := c.prepare(ctx, r, key)
		if err != nil {
			return err
		}
		err = c.send(prepared.WithContext(sending), result)
		if mayRenew && Kind(err) == "unauthenticated" {
			mayRenew = false
			if c.RenewToken(ctx, strings.TrimPrefix(prepared.Header.Get("Authorization"), "Bearer ")) {
				continue
			}
		}
		if previous != nil && Kind(err) == "conflict" {
			// Some services do not repeat a request that has failed, and say only that.
			return fmt.Errorf("%w\n\nThe previous attempt: %v", err, previous)
		}
		previous = err
		if err == nil || attempt >= maxAttempts || !IsTransient(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(delay):
			delay *= 2
		}
	}
}

func (c *Client) isChange(r request) bool { return r.method != http.MethodGet && !c.IsDryRun() }

// IsTransient tells whether the cluster was unreachable or unavailable.
func IsTransient(err error) bool {
	var refusal *Error
	if errors.As(err, &refusal) {
		return refusal.Status >= http.StatusBadGateway && refusal.Status <= http.StatusGatewayTimeout
	}
	var transport *url.Error
	var certificate *tls.CertificateVerificationError
	return errors.As(err, &transport) && !errors.As(err, &certificate)
}

// target returns the path and query.
func (r request) target() (target string, err error) {
	for _, segment := range r.path {
		// These would select another route.
		if segment == "" || segment == "." || segment == ".." {
			return "", fmt.Errorf("%q is not a valid name", segment)
		}
		target += "/" + url.PathEscape(segment)
	}
	query := url.Values{}
	for _, param := range r.query {
		if value := fmt.Sprint(param.Value); value != "" {
			query.Add(param.Name, value)
		}
	}
	return strings.TrimSuffix(target+"?"+query.Encode(), "?"), nil
}

func (c *Client) prepare(ctx context.Context, r request, key string) (*http.Request, error) {
	base, exists := c.URLs[r.service]
	if !exists {
		return nil, fmt.Errorf("the client has no URL for the service %q", r.service)
	}
	target, err := r.target()
	if err != nil {
		return nil, err
	}
	token, err := c.Token(ctx)
	if err != nil {
		return nil, err
	}
	header := http.Header{"Authorization": {"Bearer " + token}, "User-Agent": {cmp.Or(c.UserAgent, "hearth-go")}}
	if c.isChange(r) {
		header.Set("Idempotency-Key", key)
	}
	var body io.Reader
	if r.upload != nil {
		body = io.NewSectionReader(r.upload.Content, 0, r.upload.Size)
		header.Set("Content-Type", "application/octet-stream")
	} else if r.body != nil {
		encoded, err := json.Marshal(r.body)
		if err != nil {
			return nil, err
		}
		body = bytes.NewReader(encoded)
		header.Set("Content-Type", "application/json")
	}
	prepared, err := http.NewRequestWithContext(ctx, r.method, base+target, body)
	if err != nil {
		return nil, err
	}
	prepared.Header = header
	if r.upload != nil {
		prepared.ContentLength = r.upload.Size
	}
	return prepared, nil
}

func (c *Client) send(prepared *http.Request, result any) error {
	response, err := c.HTTP.Do(prepared)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return &url.Error{Op: prepared.Method, URL: prepared.URL.String(), Err: err}
	}
	return decode(prepared.Method+" "+prepared.URL.String(), response.StatusCode, data, result)
}

func decode(request string, status int, data []byte, result any) error {
	if status >= http.StatusMultipleChoices {
		var body struct{ Error *Error }
		if json.Unmarshal(data, &body) != nil || body.Error == nil {
			body.Error = &Error{
				Message: fmt.Sprintf("%s returned %d %s", request, status, http.StatusText(status)),
				Hint:    "check that this is the cluster's API address, usually on port 8440",
			}
		}
		body.Error.Status = status
		body.Error.Reason = cmp.Or(body.Error.Reason, reasonOfOlderServer(body.Error))
		return body.Error
	}
	if result == nil {
		return nil
	}
	if err := json.Unmarshal(data, result); err != nil {
		return fmt.Errorf("unexpected response to %s: %w", request, err)
	}
	return nil
}
