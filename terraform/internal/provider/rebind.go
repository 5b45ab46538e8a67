package provider

// Attachments, NICs, port forwards and replications belong to a VM or a volume. If they get another name for it, the plan cannot
// tell whether it is being renamed. So that is an update, and the apply compares the IDs.

import (
	"context"

	"hearth.internal/sdk/api"
)

// replacesUnlessNamed replaces the resource if it gets another ID, or an unknown value.
func replacesUnlessNamed(c *change) {
	if planned, isKnown := textOf(c.new); !isKnown || isID(planned) {
		replaces(c)
	}
}

// rebind moves a resource to another owner.
func rebind[M any, P object[M]](ctx context.Context, s *session, planned, old P) error {
	err := old.read(ctx, s)
	if err == nil {
		err = old.delete(ctx, s)
	}
	if err != nil && !api.IsNotFound(err) {
		return err
	}
	return planned.create(ctx, s)
}

// isOtherVm tells whether a reference names another VM than the one with the ID.
func (s *session) isOtherVm(ctx context.Context, project, reference string, id *string) (bool, error) {
	vm, err := s.referencedVm(ctx, project, reference)
	return err == nil && vm.ID != value(id), err
}
