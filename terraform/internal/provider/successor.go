package provider

// Terraform replaces a resource by a deletion and a creation. If the resource holds data, the plan of the creation travels in
// its private state, and the deletion first checks that this successor can still be created. A saved plan includes that state.

import (
	"context"
	"fmt"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

// saveSuccessor stores the planned values. Only those that are configured stay unknown.
func (r *managed[M, P]) saveSuccessor(ctx context.Context, private privateState, change plannedChange, diagnostics *diag.Diagnostics) {
	successor := fields(unknownAsNull(change.planned))
	for _, name := range unknownAttributes(change) {
		successor[name] = fields(change.planned)[name]
	}
	r.savePrivateValue(ctx, private, successorKey, tftypes.NewValue(change.planned.Type(), successor), diagnostics)
}

// checkSuccessor returns the reason why the successor of a resource could not be created after its deletion. It waits while
// another change of the apply may resolve that.
func (r *managed[M, P]) checkSuccessor(ctx context.Context, s *session, prior tftypes.Value, private privateState) error {
	successor, exists := r.takePrivateValue(ctx, private, successorKey, s.diagnostics)
	if !exists || s.planChecks != "error" {
		return nil
	}
	change := plannedChange{prior: prior, planned: successor, config: successor, isReplacement: true}
	unknown := unknownAttributes(change)
	var err error
	s.apply.repeatWhile(ctx, func() bool {
		s.dryRuns.Lock()
		defer s.dryRuns.Unlock()
		err = r.tryWithout(ctx, s, change, unknown)
		if isRefusal(err) && !isContention(err) {
			// What the successor refers to may be replaced or changed only after this deletion.
			err = r.tryWithout(ctx, s, change, slices.Concat(unknown, r.dependsOnOthers))
		}
		return isRefusal(err) && (isContention(err) || api.IsNotFound(err))
	})
	if !isRefusal(err) {
		return nil
	}
	if api.IsNotFound(err) {
		err = fmt.Errorf("%w\n\nIf this plan creates that only after the deletion, refer to its `id`.", err)
	}
	return fmt.Errorf("it is kept, because its replacement would fail: %w%s", err, checkHint)
}
