package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
)

// The server's limit.
const maxDryRunSteps = 256

// Neither error says whether the real request would succeed.
var (
	// ErrNoDryRun means that this request cannot be tried.
	ErrNoDryRun = errors.New("the request has no dry run")
	// ErrDryRunFailed means that the server is unavailable, or too old for dry runs.
	ErrDryRunFailed = errors.New("the server did not perform the dry run")
)

// A Step is a change that a dry run has accepted.
type Step struct {
	Service string          `json:"-"`
	Method  string          `json:"method"`
	Path    string          `json:"path"`
	Body    json.RawMessage `json:"body,omitempty"`
	// Optional lets the dry run go on if this step is now refused.
	Optional bool `json:"-"`
}

type journal struct {
	sync.Mutex
	earlier, own []Step
}

// DryRun returns a client that changes nothing. The server checks each request as if the given steps and the client's
// previous changes had been made. The ID of a new resource differs in each response, so refer to it by name.
//
// A change is only ever sent inside the body of a dry run, which an older server refuses.
func (c *Client) DryRun(earlier ...Step) *Client {
	trial := *c
	trial.dryRun = &journal{earlier: earlier}
	return &trial
}

// IsDryRun tells whether the client comes from [Client.DryRun].
func (c *Client) IsDryRun() bool { return c.dryRun != nil }

// Steps returns the changes that this client has tried with success.
func (c *Client) Steps() []Step {
	if !c.IsDryRun() {
		return nil
	}
	c.dryRun.Lock()
	defer c.dryRun.Unlock()
	return slices.Clone(c.dryRun.own)
}

func (c *Client) try(ctx context.Context, r request, result any) (err error) {
	c.dryRun.Lock()
	defer c.dryRun.Unlock()
	steps := slices.DeleteFunc(slices.Concat(c.dryRun.earlier, c.dryRun.own), func(s Step) bool { return s.Service != r.service })
	isRead := r.method == http.MethodGet
	if isRead && (!r.hasDryRun || len(steps) == 0) {
		return c.retry(ctx, r, result)
	}
	if !r.hasDryRun {
		return ErrNoDryRun
	}
	step := Step{Service: r.service, Method: r.method}
	if step.Path, err = r.target(); err == nil && r.body != nil {
		step.Body, err = json.Marshal(r.body)
	}
	if err == nil {
		err = c.replay(ctx, append(steps, step), result)
	}
	if err == nil && !isRead {
		c.dryRun.own = append(c.dryRun.own, step)
	}
	return err
}

// replay returns the outcome of the last step.
func (c *Client) replay(ctx context.Context, steps []Step, result any) error {
	if len(steps) > maxDryRunSteps {
		return fmt.Errorf("%w: it follows too many changes", ErrNoDryRun)
	}
	type response struct {
		Status int
		Body   json.RawMessage
	}
	var run struct{ Responses []response }
	last := len(steps) - 1
	step, body := steps[last], map[string]any{"requests": steps}
	err := c.retry(ctx, request{service: step.Service, method: http.MethodPost, path: []string{"v1", "dry-run", step.Service}, body: body}, &run)
	if err != nil {
		// Not wrapped: an older server's "not found" is about the route.
		return fmt.Errorf("%w: %v", ErrDryRunFailed, err)
	}
	if len(run.Responses) != len(steps) {
		return fmt.Errorf("%w: %d responses to %d requests", ErrDryRunFailed, len(run.Responses), len(steps))
	}
	outcome, isRefused := run.Responses[last], func(r response) bool { return r.Status >= http.StatusMultipleChoices }
	if outcome.Status == http.StatusNotImplemented {
		return ErrNoDryRun
	}
	for index, earlier := range steps[:last] {
		if isRefused(outcome) && isRefused(run.Responses[index]) && !earlier.Optional {
			return fmt.Errorf("%w: an earlier step is no longer accepted", ErrNoDryRun)
		}
	}
	return decode(step.Method+" "+step.Path, outcome.Status, outcome.Body, result)
}
