package provider

// The plan of a resource. It depends only on the resource's configuration, its state and the cluster's responses: Terraform
// plans resources in any order, and may apply the plan in another directory.

import (
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// A predictable model has an ID that follows from its name. A plan shows that ID.
type predictable interface{ predictID(*session) string }

// A plannedChange is what Terraform plans for one resource.
type plannedChange struct {
	// A creation has a null prior state, and a deletion a null plan.
	prior, planned, config tftypes.Value
	// The prior resource is destroyed before the planned one is created.
	isReplacement bool
}

func (c plannedChange) isUpdate() bool {
	return !c.prior.IsNull() && !c.planned.IsNull() && !c.isReplacement
}

func (c plannedChange) alters(attribute string) bool {
	return !fields(c.planned)[attribute].Equal(fields(c.prior)[attribute])
}

func (r *managed[M, P]) ModifyPlan(ctx context.Context, request resource.ModifyPlanRequest, response *resource.ModifyPlanResponse) {
	ctx, cancel := context.WithTimeout(ctx, defaultTimeouts["read"])
	defer cancel()
	s := r.cluster.session(&response.Diagnostics)
	s.adopts = isImported(ctx, response.Private)
	change := plannedChange{prior: request.State.Raw, planned: response.Plan.Raw, config: request.Config.Raw}
	switch {
	case change.planned.IsNull():
		setPrivate(ctx, response.Private, successorKey, nil)
		r.check(ctx, s, change)
	case change.prior.IsNull():
		response.Plan.Raw = r.planCreation(ctx, s, change, response.Private)
	default:
		r.planUpdate(ctx, s, change, response)
	}
}

func (r *managed[M, P]) planUpdate(ctx context.Context, s *session, change plannedChange, response *resource.ModifyPlanResponse) {
	change.planned = r.withoutRespelling(ctx, s, change)
	change.planned = r.withDerivedUnknown(change)
	response.Plan.Raw = change.planned
	// An attribute, `-replace` or `replace_triggered_by` can turn this into a replacement. Terraform then asks for the plan
	// of a creation, and passes on this private state.
	r.savePrivateValue(ctx, response.Private, predecessorKey, change.prior, s.diagnostics)

	replacingAttributes := takePrivate[[]string](ctx, response.Private, replacedByKey)
	// The apply must repeat the plan, although a name that was missing may exist by now.
	if r.replacedBy != nil && !s.apply.hasStarted.Load() {
		if name := r.replacedBy(ctx, s, change); name != "" {
			response.RequiresReplace.Append(path.Root(name))
			replacingAttributes = append(replacingAttributes, name)
		}
	}
	switch {
	case slices.ContainsFunc(replacingAttributes, change.alters):
		// Terraform shows only the warnings of this call, and only the errors of the next.
		quiet := s.cluster.session(new(diag.Diagnostics))
		r.check(ctx, quiet, r.asReplacement(change))
		s.diagnostics.Append(quiet.diagnostics.Warnings()...)
	case !change.planned.Equal(change.prior):
		r.check(ctx, s, change)
	}
}

// withDerivedUnknown makes the computed attributes unknown that the change gives a new value.
func (r *managed[M, P]) withDerivedUnknown(change plannedChange) tftypes.Value {
	planned := fields(change.planned)
	for name, sources := range r.derived {
		if fields(change.config)[name].IsNull() && slices.ContainsFunc(sources, change.alters) {
			planned[name] = tftypes.NewValue(planned[name].Type(), tftypes.UnknownValue)
		}
	}
	return tftypes.NewValue(change.planned.Type(), planned)
}

// asReplacement returns the change as Terraform's second call will plan it: without the values that the server once chose.
func (r *managed[M, P]) asReplacement(update plannedChange) plannedChange {
	planned := fields(update.config)
	for name, attribute := range r.attributes {
		if hasDefault(attribute) {
			planned[name] = fields(update.planned)[name]
		}
	}
	update.planned = tftypes.NewValue(update.config.Type(), planned)
	update.isReplacement = true
	return update
}

func (r *managed[M, P]) planCreation(ctx context.Context, s *session, change plannedChange, private privateState) tftypes.Value {
	if predecessor, exists := r.takePrivateValue(ctx, private, predecessorKey, s.diagnostics); exists {
		change.prior = predecessor
		change.isReplacement = true
	}
	// A tainted resource is planned like a new one, so every creation may follow a deletion.
	if r.holdsData {
		r.saveSuccessor(ctx, private, change, s.diagnostics)
	}
	r.check(ctx, s, change)

	// The ID of a replacement stays unknown, so that Terraform plans a change of the resources that refer to it.
	if change.isReplacement {
		return change.planned
	}
	if id := r.predictedID(ctx, s, change); id != "" {
		return withText(change.planned, "id", id)
	}
	return change.planned
}

// predictedID returns the ID of a new resource, if it is known and no existing resource has it.
func (r *managed[M, P]) predictedID(ctx context.Context, s *session, change plannedChange) string {
	if _, isPredictable := any(new(M)).(predictable); !isPredictable || s.diagnostics.HasError() {
		return ""
	}
	identity := fields(r.encode(ctx, new(M), s.diagnostics))
	for _, name := range []string{"project", "name", "visibility", "view"} {
		if configured, exists := fields(change.config)[name]; exists && !configured.IsKnown() {
			return ""
		} else if exists {
			identity[name] = fields(change.planned)[name]
		}
	}
	model := r.load(ctx, s, tftypes.NewValue(change.planned.Type(), identity), forLookups)
	if existing, err := r.existing(ctx, s, model); existing != nil && err == nil {
		return ""
	}
	return any(model).(predictable).predictID(s)
}

// withoutRespelling ignores a change between a name and an ID, and drops an update of only computed attributes.
func (r *managed[M, P]) withoutRespelling(ctx context.Context, s *session, change plannedChange) tftypes.Value {
	if change.planned.Equal(change.prior) {
		return change.prior
	}
	before := fields(change.prior)
	after := fields(change.planned)
	// The apply plans each change again, and must get the same result. By then, a name may have passed to another resource.
	isComparable := func(name string, to reference) bool {
		return to.hasLastingName() && after[name].IsFullyKnown() && !after[name].Equal(before[name])
	}
	// An ID that cannot be looked up counts as a change.
	quiet := s.cluster.session(new(diag.Diagnostics))
	oldNames := fields(quiet.resolve(ctx, r.name, change.prior, isComparable))
	newNames := fields(quiet.resolve(ctx, r.name, change.planned, isComparable))
	configured := fields(change.config)
	isUpdate := false
	for name, planned := range after {
		if newNames[name].Equal(oldNames[name]) {
			after[name] = before[name]
		} else if !planned.Equal(before[name]) && (planned.IsKnown() || !configured[name].IsNull()) {
			isUpdate = true
		}
	}
	if !isUpdate {
		return change.prior
	}
	return tftypes.NewValue(change.planned.Type(), after)
}
