package provider

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth/terraform/internal/api"
)

const (
	pollInterval    = 200 * time.Millisecond
	maxPollInterval = 2 * time.Second
)

var defaultTimeouts = map[string]time.Duration{
	"create": 30 * time.Minute, "read": 2 * time.Minute, "update": 20 * time.Minute, "delete": 10 * time.Minute,
}

type timeouts struct {
	Create *string `tfsdk:"create"`
	Read   *string `tfsdk:"read"`
	Update *string `tfsdk:"update"`
	Delete *string `tfsdk:"delete"`
}

var timeoutsAttribute = func() schema.Attribute {
	each := attributes{}
	for verb, limit := range defaultTimeouts {
		each[verb] = checked(text(optional, fmt.Sprintf("Default: `%.0fm`.", limit.Minutes())), parses(parseTimeout))
	}
	return schema.SingleNestedAttribute{Optional: true, Attributes: each, Description: "How long to wait, such as `90s` or `1h`."}
}()

func parseTimeout(text string) (time.Duration, error) {
	limit, err := time.ParseDuration(text)
	if err != nil || limit <= 0 {
		return 0, fmt.Errorf("%q is not a timeout; write for example \"90s\" or \"1h\"", text)
	}
	return limit, nil
}

func (t *timeouts) of(verb string) time.Duration {
	set := value(t)
	given := map[string]*string{"create": set.Create, "read": set.Read, "update": set.Update, "delete": set.Delete}[verb]
	if limit, err := parseTimeout(value(given)); err == nil {
		return limit
	}
	return defaultTimeouts[verb]
}

// poll calls check until it returns no status or an error. The last status says what a timeout has interrupted.
func poll(ctx context.Context, check func() (status string, err error)) error {
	var last string
	for delay := pollInterval; ; delay = min(delay*3/2, maxPollInterval) {
		status, err := check()
		if err != nil && ctx.Err() != nil && last != "" {
			return fmt.Errorf("stopped waiting: %s", last)
		}
		if err != nil || status == "" {
			return err
		}
		last = status
		select {
		case <-ctx.Done():
		case <-time.After(delay):
		}
	}
}

// await waits for an operation to end.
func (s *session) await(ctx context.Context, project string, id *string) error {
	return poll(ctx, func() (string, error) { return s.progress(ctx, project, id) })
}

// progress returns the status of an operation that has not ended.
func (s *session) progress(ctx context.Context, project string, id *string) (string, error) {
	if id == nil {
		return "", nil
	}
	operation, err := s.GetOperation(ctx, project, *id)
	if err != nil {
		// Not wrapped: an operation that is not found does not mean that its resource is gone.
		return "", fmt.Errorf("cannot follow operation %s: %v", *id, err)
	}
	status := fmt.Sprintf("operation %s is %s", operation.ID, operation.State)
	switch {
	case operation.State == "done":
		return "", nil
	case operation.State == "failed":
		return "", fmt.Errorf("operation %s failed: %s", operation.ID, value(operation.Error))
	case operation.Error != nil:
		status += ": " + *operation.Error
	}
	return status, nil
}

// awaitGone waits until state reports that a resource is not found.
func awaitGone(ctx context.Context, state func() (string, error)) error {
	return poll(ctx, func() (string, error) {
		now, err := state()
		if api.IsNotFound(err) {
			return "", nil
		}
		return "its state is " + now, err
	})
}
