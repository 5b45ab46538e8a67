package provider

// Terraform applies unrelated changes concurrently, so one may have to wait for what another frees.

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"hearth.internal/sdk/api"
)

// How long a refused change waits for Terraform to start another one.
const maxIdle = 10 * time.Second

// An apply is what the concurrent changes of one provider block know of each other.
type apply struct {
	// Terraform plans each change again just before it applies it. Those plans need no check.
	hasStarted atomic.Bool
	// A change that waits for others is not active.
	active, waiting, ended atomic.Int64
	// The changes that have waited in vain.
	stalled atomic.Int64
}

// isContention tells whether a change of another resource may resolve a refusal.
func isContention(err error) bool {
	var refusal *api.Error
	if !errors.As(err, &refusal) {
		return errors.Is(err, errExists)
	}
	return slices.Contains([]string{"already_exists", "conflict", "failed_precondition", "resource_exhausted"}, refusal.Kind) &&
		refusal.Reason != api.ReasonExceedsEveryNode
}

// end wakes the waiting changes, unless this one has failed.
func (a *apply) end(diagnostics *diag.Diagnostics) {
	if !diagnostics.HasError() {
		a.ended.Add(1)
	}
	a.active.Add(-1)
}

// repeatWhile calls isBlocked again each time that another change has ended.
func (a *apply) repeatWhile(ctx context.Context, isBlocked func() bool) {
	for {
		if ended := a.ended.Load(); !isBlocked() || !a.awaitChange(ctx, ended) {
			return
		}
	}
}

func (a *apply) awaitChange(ctx context.Context, ended int64) bool {
	a.active.Add(-1)
	defer a.active.Add(1)
	a.waiting.Add(1)
	defer a.waiting.Add(-1)
	for lastActive := time.Now(); a.ended.Load() == ended; time.Sleep(maxIdle / 100) {
		if a.active.Load() > 0 {
			lastActive = time.Now()
		}
		if ctx.Err() != nil || time.Since(lastActive) > maxIdle {
			a.stalled.Add(1)
			return false
		}
	}
	return true
}

// isDeadlocked tells a change that has waited in vain whether another may be waiting for it.
func (a *apply) isDeadlocked() bool { return a.waiting.Load()+a.stalled.Load() > 1 }
