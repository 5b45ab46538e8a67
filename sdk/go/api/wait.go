package api

import (
	"cmp"
	"context"
	"fmt"
	"time"
)

const (
	pollInterval    = 200 * time.Millisecond
	maxPollInterval = 2 * time.Second
)

// Poll calls check until it returns no status or an error. The last status says what a timeout has interrupted.
// In a dry run there is nothing to wait for.
func (c *Client) Poll(ctx context.Context, check func() (status string, err error)) error {
	if c.IsDryRun() {
		return nil
	}
	var last string
	for delay := pollInterval; ; delay = min(delay*3/2, maxPollInterval) {
		status, err := check()
		if err != nil && ctx.Err() != nil && last != "" {
			return fmt.Errorf("stopped waiting: %s: %w", last, ctx.Err())
		}
		if err != nil || status == "" {
			return err
		}
		last = status
		select {
		case <-ctx.Done():
			return fmt.Errorf("stopped waiting: %s: %w", last, ctx.Err())
		case <-time.After(delay):
		}
	}
}

// Wait waits for an operation to end. The ID is the Operation field of a response.
func (c *Client) Wait(ctx context.Context, project string, id *string) error {
	return c.Poll(ctx, func() (string, error) { return c.Progress(ctx, project, id) })
}

// Progress returns the status of an operation that has not ended.
func (c *Client) Progress(ctx context.Context, project string, id *string) (string, error) {
	if id == nil {
		return "", nil
	}
	operation, err := c.GetOperation(ctx, project, *id)
	if err != nil {
		// Not wrapped: an operation that is not found does not mean that its resource is gone.
		return "", fmt.Errorf("cannot follow operation %s: %v", *id, err)
	}
	status := fmt.Sprintf("operation %s is %s", operation.ID, operation.State)
	switch {
	case operation.State == "done":
		return "", nil
	case operation.State == "failed":
		return "", fmt.Errorf("operation %s failed: %s", operation.ID, *cmp.Or(operation.Error, new(string)))
	case operation.Error != nil:
		status += ": " + *operation.Error
	}
	return status, nil
}
