// Package api is a client of Hearth's REST API. Its operations and types are generated; this file sends the requests.
package api

//go:generate go run ../generate

import (
	"bytes"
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
)

var firstRetryDelay = 250 * time.Millisecond

// A Client is safe for concurrent use.
type Client struct {
	HTTP *http.Client
	// URLs has the base URL of each service, by the name of its OpenAPI document.
	URLs map[string]string
	// Token returns an API key, or an access token that is still valid.
	Token func(context.Context) (string, error)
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

// An Error is a refusal by a server.
type Error struct {
	Status    int
	Kind      string
	Message   string
	Hint      string
	RequestID string `json:"request_id"`
}

func (e *Error) Error() string {
	text := e.Message
	if e.Hint != "" {
		text += "\n\nHint: " + e.Hint
	}
	if e.RequestID != "" {
		text += "\nRequest ID: " + e.RequestID
	}
	return text
}

// NotFound returns an error for which IsNotFound is true.
func NotFound(format string, arguments ...any) error {
	return &Error{Kind: "not_found", Message: fmt.Sprintf(format, arguments...)}
}

// IsNotFound tells whether Hearth said that a resource does not exist. A reverse proxy's 404 does not count.
func IsNotFound(err error) bool {
	var refusal *Error
	return errors.As(err, &refusal) && refusal.Kind == "not_found"
}

type request struct {
	service, method string
	path            []string
	// Empty values are left out.
	query  map[string]string
	body   any
	upload *Upload
}

func call[T any](ctx context.Context, c *Client, r request) (*T, error) {
	result := new(T)
	if err := c.do(ctx, r, result); err != nil {
		return nil, err
	}
	return result, nil
}

// do retries while the cluster is unavailable. All attempts carry one idempotency key, so a change is made once.
func (c *Client) do(ctx context.Context, r request, result any) error {
	key, delay := rand.Text(), firstRetryDelay
	var previous error
	for attempt := 1; ; attempt++ {
		prepared, err := c.prepare(ctx, r, key)
		if err != nil {
			return err
		}
		err = c.send(prepared, result)
		var refusal *Error
		if previous != nil && errors.As(err, &refusal) && refusal.Kind == "conflict" {
			// Some services do not repeat a request that has failed, and say only that.
			return fmt.Errorf("%w\n\nThe previous attempt: %v", err, previous)
		}
		previous = err
		if err == nil || attempt == maxAttempts || !isTransient(err) {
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

func isTransient(err error) bool {
	var refusal *Error
	if errors.As(err, &refusal) {
		return refusal.Status >= http.StatusBadGateway && refusal.Status <= http.StatusGatewayTimeout
	}
	var transport *url.Error
	var certificate *tls.CertificateVerificationError
	return errors.As(err, &transport) && !errors.As(err, &certificate)
}

func (c *Client) prepare(ctx context.Context, r request, key string) (*http.Request, error) {
	address := c.URLs[r.service]
	for _, segment := range r.path {
		// These would select another route.
		if segment == "" || segment == "." || segment == ".." {
			return nil, fmt.Errorf("%q is not a valid name", segment)
		}
		address += "/" + url.PathEscape(segment)
	}
	query := url.Values{}
	for name, value := range r.query {
		if value != "" {
			query.Set(name, value)
		}
	}
	token, err := c.Token(ctx)
	if err != nil {
		return nil, err
	}
	header := http.Header{"Authorization": {"Bearer " + token}, "User-Agent": {"terraform-provider-hearth"}}
	if r.method != http.MethodGet {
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
	prepared, err := http.NewRequestWithContext(ctx, r.method, address, body)
	if err != nil {
		return nil, err
	}
	prepared.URL.RawQuery, prepared.Header = query.Encode(), header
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
	if response.StatusCode >= http.StatusMultipleChoices {
		var body struct{ Error *Error }
		if json.Unmarshal(data, &body) != nil || body.Error == nil {
			body.Error = &Error{
				Message: fmt.Sprintf("%s %s returned %s", prepared.Method, prepared.URL, response.Status),
				Hint:    "check that this is the cluster's API address, usually on port 8440",
			}
		}
		body.Error.Status = response.StatusCode
		return body.Error
	}
	if result == nil {
		return nil
	}
	if err := json.Unmarshal(data, result); err != nil {
		return fmt.Errorf("unexpected response to %s %s: %w", prepared.Method, prepared.URL, err)
	}
	return nil
}
