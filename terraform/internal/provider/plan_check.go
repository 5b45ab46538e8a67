package provider

// The check of one resource's planned change, by a dry run on the server.
//
// The dry run does not see the rest of the plan. A refusal that another change could resolve is therefore only a warning,
// unless the apply would first destroy data.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

// A substituting model can be tried without an attribute that is only known during the apply.
type substituting interface {
	// substitute makes up for the attribute. It tells whether a refusal then holds for the real value too.
	substitute(attribute string) bool
}

// An uncertainError is a reason why the apply may fail. A plan only warns about it.
type uncertainError struct{ error }

func (e uncertainError) Unwrap() error { return e.error }

const (
	checkHint       = "\n\nNothing has been changed. To go on regardless, set HEARTH_PLAN_CHECKS=warn."
	otherChangeHint = "\n\nThe apply fails unless another change of this plan resolves that."
	missingNameHint = " If the plan creates it, refer to its `id`, which gives no warning."
)

// check reports what the apply of a change would run into.
func (r *managed[M, P]) check(ctx context.Context, s *session, change plannedChange) {
	if s.apply.hasStarted.Load() {
		return
	}
	subject := r.describe(change)
	isRebuild := r.rebuilds != nil && change.isUpdate() && r.rebuilds(ctx, s, change)
	destroysData := change.planned.IsNull() || change.isReplacement || isRebuild
	if destroysData && isTrue(fields(change.prior)["deletion_protection"]) {
		s.diagnostics.AddError(subject+" has deletion protection",
			"The plan would destroy its data. To allow that, first apply `deletion_protection = false` alone, or turn it off with the CLI.")
		return
	}
	if isRebuild {
		s.diagnostics.AddWarning(subject+" gets a new root disk",
			"It keeps its ID, addresses and volumes. A root disk of its own goes to the trash.")
	}
	if s.planChecks == "off" {
		return
	}

	s.dryRuns.Lock()
	defer s.dryRuns.Unlock()
	switch err := r.try(ctx, s, change); {
	case err == nil || errors.Is(err, api.ErrNoDryRun):
	case isOutage(err):
		s.diagnostics.AddWarning("The plan is not checked", "The cluster is unavailable, or too old for dry runs.\n\n"+err.Error())
	case api.IsNotFound(err) && errors.As(err, new(uncertainError)):
		// Terraform shows warnings of one summary together.
		s.diagnostics.AddWarning("A name refers to something that does not exist yet", subject+": "+err.Error()+missingNameHint)
	case s.planChecks == "warn" || errors.As(err, new(uncertainError)):
		s.diagnostics.AddWarning("The change of "+subject+" may fail", err.Error())
	default:
		s.diagnostics.AddError("The change of "+subject+" would fail", err.Error()+checkHint)
	}
}

// describe returns the resource's type and name, for messages.
func (r *managed[M, P]) describe(change plannedChange) string {
	prior := fields(change.prior)
	plannedName := textIn(fields(change.planned), "name")
	name := cmp.Or(textIn(prior, "name"), plannedName, textIn(prior, "id"))
	if plannedName != "" && plannedName != name {
		name += " (renamed to " + plannedName + ")"
	}
	return strings.TrimSpace("hearth_" + r.name + " " + name)
}

func isOutage(err error) bool {
	return errors.Is(err, api.ErrDryRunFailed) || (api.IsTransient(err) && api.Kind(err) == "")
}

// try runs the code of the apply with a client that makes dry runs, and classifies its refusal.
func (r *managed[M, P]) try(ctx context.Context, s *session, change plannedChange) error {
	if change.planned.IsNull() {
		trial := s.trial()
		return asUncertainIfInconclusive(r.tryDeletion(ctx, trial, change.prior), trial)
	}
	unknown := unknownAttributes(change)
	err := r.tryWithout(ctx, s, change, unknown)
	if predicted := r.predictedReferences(change); api.IsNotFound(err) && len(predicted) > 0 {
		unknown = append(unknown, predicted...)
		err = r.tryWithout(ctx, s, change, unknown)
	}
	if !isRefusal(err) {
		return err
	}
	if api.IsNotFound(err) || isContention(err) {
		// An apply that has destroyed a resource cannot wait for what its replacement needs.
		if change.isReplacement && (r.holdsData && !api.IsNotFound(err) || errors.As(err, new(deletionError))) {
			return err
		}
		err = uncertainError{fmt.Errorf("%w%s", err, otherChangeHint)}
	}

	// The refusal may be due to a resource that this plan changes, and may hide one that is certain.
	isSet := func(name string) bool { return !fields(change.config)[name].IsNull() }
	if !slices.ContainsFunc(r.dependsOnOthers, isSet) {
		return err
	}
	remaining := r.tryWithout(ctx, s, change, slices.Concat(unknown, r.dependsOnOthers))
	if isRefusal(remaining) && !api.IsNotFound(remaining) && !isContention(remaining) {
		return remaining
	}
	if errors.As(err, new(uncertainError)) {
		return err
	}
	return uncertainError{fmt.Errorf("%w%s", err, otherChangeHint)}
}

// isRefusal tells whether the dry run has found that the change fails in the cluster as it is now.
func isRefusal(err error) bool {
	return err != nil && !isOutage(err) && !errors.Is(err, api.ErrNoDryRun) && !errors.As(err, new(uncertainError))
}

// unknownAttributes returns the configured attributes whose value only the apply knows.
func unknownAttributes(change plannedChange) (unknown []string) {
	planned := fields(change.planned)
	for name, configured := range fields(change.config) {
		if !configured.IsFullyKnown() && !planned[name].IsFullyKnown() {
			unknown = append(unknown, name)
		}
	}
	slices.Sort(unknown)
	return unknown
}

// predictedReferences returns the attributes with an ID that a plan shows before its resource exists.
func (r *managed[M, P]) predictedReferences(change plannedChange) (attributes []string) {
	mapReferences(r.name, change.planned, func(attribute string, to reference, text string) string {
		if to.kind == "dns_zone" || strings.Contains(text, "/") {
			attributes = append(attributes, attribute)
		}
		return text
	})
	return attributes
}

// tryWithout tries a creation, replacement or update, and leaves out the attributes in `omitted`.
func (r *managed[M, P]) tryWithout(ctx context.Context, s *session, change plannedChange, omitted []string) error {
	trial := s.trial()
	trial.isReplacement = change.isReplacement
	var deletion error
	if change.isReplacement {
		deletion = r.tryDeletion(ctx, trial, change.prior)
		if deletion != nil && !errors.Is(deletion, api.ErrNoDryRun) {
			return asUncertainIfInconclusive(deletionError{deletion}, trial)
		}
	}
	model, isFaithful := r.approximate(ctx, trial, change, omitted)
	if model == nil {
		return nil
	}

	var err error
	switch {
	case change.prior.IsNull():
		err = r.tryCreation(ctx, trial, model)
	case !change.isReplacement:
		err = model.update(ctx, trial, r.load(ctx, trial, change.prior, forChanges))
	case deletion == nil:
		err = r.create(ctx, trial, model)
	default:
		// The old resource is still there, so only the refusals count that it cannot cause.
		if err = model.create(ctx, trial); isContention(err) {
			return deletion
		}
	}
	if api.Kind(err) == "invalid_argument" && s.namesMissingResource(ctx, r.name, r.encode(ctx, model, trial.diagnostics)) {
		err = api.NotFound("%v", err)
	}
	if isFaithful || api.Kind(err) == "" || api.IsNotFound(err) {
		return asUncertainIfInconclusive(err, trial)
	}
	if change.isReplacement {
		return uncertainError{fmt.Errorf("tried without %s: %w", strings.Join(omitted, ", "), err)}
	}
	return nil
}

// tryCreation tries a resource that Terraform plans without a state.
func (r *managed[M, P]) tryCreation(ctx context.Context, trial *session, model P) error {
	existing, err := r.existing(ctx, trial, model)
	if err != nil {
		return err
	}
	if existing == nil {
		return r.create(ctx, trial, model)
	}
	// The existing resource may be this one, if it is tainted. Its successor must then be valid.
	trial.isReplacement = true
	if r.tryDeletion(ctx, trial, r.encode(ctx, existing, trial.diagnostics)) == nil {
		if err := model.create(ctx, trial); isRefusal(err) && api.Kind(err) != "permission_denied" {
			return err
		}
	}
	return fmt.Errorf("unless this plan destroys or renames the one of that name, %w", errExists)
}

// A deletionError is the refusal of the deletion with which a replacement starts.
type deletionError struct{ error }

func (e deletionError) Unwrap() error { return e.error }

func (r *managed[M, P]) tryDeletion(ctx context.Context, trial *session, prior tftypes.Value) error {
	err := r.delete(ctx, trial, r.load(ctx, trial, prior, forLookups))
	canBeInUse := r.name != "vm" && r.name != "volume_attachment"
	if (canBeInUse && api.Kind(err) == "failed_precondition") || api.Kind(err) == "conflict" {
		// The apply may first delete what uses it.
		return api.ErrNoDryRun
	}
	return err
}

// asUncertainIfInconclusive marks the refusals that say little about the apply.
func asUncertainIfInconclusive(err error, trial *session) error {
	// A plan may be made with read-only credentials.
	isReadOnly := api.Kind(err) == "permission_denied" && len(trial.Steps()) == 0
	if isReadOnly || slices.Contains([]string{"unavailable", "deadline_exceeded", "internal"}, api.Kind(err)) {
		return uncertainError{err}
	}
	return err
}

// approximate returns the planned model without the omitted attributes, or nil if it cannot do without them. In an update,
// they keep their values. A model is faithful if its refusal also holds with those attributes.
func (r *managed[M, P]) approximate(ctx context.Context, s *session, change plannedChange, omitted []string) (model P, isFaithful bool) {
	prior := fields(change.prior)
	planned := fields(change.planned)
	for _, name := range omitted {
		switch {
		case change.isUpdate():
			planned[name] = prior[name]
		case slices.Contains([]string{"project", "name", "name_prefix"}, name) || r.schema().Attributes[name].IsRequired():
			return nil, false
		// A disk image and a container image cannot stand in for each other.
		case name == "image" && change.isReplacement && isContainer(prior) != fields(change.config)["container"].IsNull():
			planned[name] = tftypes.NewValue(tftypes.String, s.formerImage(ctx, prior))
		default:
			planned[name] = tftypes.NewValue(planned[name].Type(), nil)
		}
	}
	s.diagnostics = new(diag.Diagnostics)
	model = r.load(ctx, s, tftypes.NewValue(change.planned.Type(), planned), forChanges)
	if s.diagnostics.HasError() {
		return nil, false
	}
	partial, canSubstitute := any(model).(substituting)
	isFaithful = true
	for _, name := range omitted {
		isHarmless := name == "labels" || slices.Contains(r.dependsOnOthers, name)
		isSubstituted := canSubstitute && partial.substitute(name)
		isFaithful = isFaithful && (isHarmless || isSubstituted)
	}
	return model, isFaithful
}

// formerImage stands in for an image that does not exist yet.
func (s *session) formerImage(ctx context.Context, state map[string]tftypes.Value) *string {
	found, _ := s.findImage(ctx, textIn(state, "project"), cmp.Or(textIn(state, "image_id"), textIn(state, "image")))
	return nonZero(value(found).Name)
}
