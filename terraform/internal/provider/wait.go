package provider

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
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

// awaitGone waits until state reports that a resource is not found.
func (s *session) awaitGone(ctx context.Context, state func() (string, error)) error {
	return s.Poll(ctx, func() (string, error) {
		now, err := state()
		if api.IsNotFound(err) {
			return "", nil
		}
		return "its state is " + now, err
	})
}
