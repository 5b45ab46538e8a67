package provider

// The check of one resource's change, by a dry run on the server.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
	"hearth/terraform/internal/invocation"
)

// A model that can be tried without an attribute that is only known during the apply.
type substituting interface {
	// substitute makes up for the attribute. It tells whether a refusal then holds for the real value too.
	substitute(attribute string) bool
}

// A model that cannot be deleted while others use it.
type releasing interface {
	// release removes its users in a dry run, as the apply of a replacement does first.
	release(context.Context, *session) error
}

// A doubt is a reason why the apply may fail. A plan only warns about it.
type doubt struct{ error }

// A certainty is a refusal that no other change resolves, whatever its kind.
type certainty struct{ error }

const (
	checkHint   = "\n\nNothing has been changed. To go on regardless, set HEARTH_PLAN_CHECKS=warn."
	pendingHint = "\n\nThe rest of this plan may resolve that. If it does not, the apply fails, and this provider block destroys nothing. " +
		"That check needs this plan's `.terraform` directory."
)

var (
	command            = sync.OnceValue(invocation.Current)
	hasReplaceTriggers = sync.OnceValue(invocation.HasReplaceTriggers)
)

// checkReplacement checks a replacement from its first half, with the plan that the second half will have.
func (r *managed[M, P]) checkReplacement(ctx context.Context, s *session, firstHalf *intent, config tftypes.Value) diag.Diagnostics {
	i := intent{kind: r.name, before: firstHalf.before, after: firstHalf.after}
	fresh := fields(config)
	for name, attribute := range r.attributes {
		if hasDefault(attribute) {
			fresh[name] = fields(i.after.raw)[name]
		}
	}
	quiet := s.cluster.session(new(diag.Diagnostics))
	i.action, i.after = replacing, r.version(ctx, quiet, tftypes.NewValue(config.Type(), fresh), config)
	r.check(ctx, quiet, &i, config)
	s.plan.isUnchecked = s.plan.isUnchecked || i.metOutage
	return *quiet.diagnostics
}

// mayBeReplaced tells whether Terraform may still turn an update into a replacement, and that would succeed.
func (r *managed[M, P]) mayBeReplaced(ctx context.Context, s *session, i *intent, config tftypes.Value) bool {
	return i.action == updating && (command().Replaces("hearth_"+r.name) || hasReplaceTriggers()) && !r.checkReplacement(ctx, s, i, config).HasError()
}

// tryInPlan tries a change after those planned so far, and leaves a refusal to the review if later ones may resolve it.
func (r *managed[M, P]) tryInPlan(ctx context.Context, s *session, i *intent, config tftypes.Value) error {
	unknown := s.plan.link(i)
	i.retry = func(ctx context.Context, earlier []api.Step) ([]api.Step, error) {
		again := *i
		err := r.try(ctx, s.trial(), &again, config, unknown, earlier)
		return again.steps, err
	}
	err := r.try(ctx, s, i, config, unknown, s.plan.stepsBefore(i))
	isAccepted := err == nil || errors.Is(err, api.ErrNoDryRun)
	switch {
	case isAccepted && i.takesOver && !s.plan.isInState(i.kind, i.holder):
		err = errExists
	case isAccepted || isOutage(err) || errors.As(err, new(doubt)):
		return err
	case isContention(err) || r.mayBeReplaced(ctx, s, i, config):
		i.postpone(err)
	default:
		return err
	}
	if s.planChecks == "error" {
		err = fmt.Errorf("%w%s", err, pendingHint)
	}
	return doubt{err}
}

func (r *managed[M, P]) check(ctx context.Context, s *session, i *intent, config tftypes.Value) {
	p := &s.cluster.plan
	var err error
	if s.planChecks != "off" {
		if i.action != keeping && !p.isUnchecked {
			err = r.tryInPlan(ctx, s, i, config)
		}
		if conflict := p.conflict(i); conflict != nil && (err == nil || errors.Is(err, api.ErrNoDryRun) || !errors.As(conflict, new(doubt))) {
			err = conflict
		}
	}
	switch {
	case p.isApplying.Load():
	case i.destroys() && isTrue(fields(i.before.raw)["deletion_protection"]):
		s.diagnostics.AddError(fmt.Sprintf("%s has deletion protection", i),
			"The plan would destroy it. To allow that, first apply `deletion_protection = false` alone, or turn it off with the CLI.")
	case err == nil || errors.Is(err, api.ErrNoDryRun):
	case isOutage(err):
		i.metOutage = true
		s.diagnostics.AddWarning("The plan is not checked", "The cluster is unavailable, or too old for dry runs.\n\n"+err.Error())
	case s.planChecks == "warn" || errors.As(err, new(doubt)):
		s.diagnostics.AddWarning(fmt.Sprintf("The change of %s may fail", i), err.Error())
	default:
		s.diagnostics.AddError(fmt.Sprintf("The change of %s would fail", i), err.Error()+checkHint)
	}
}

func isOutage(err error) bool {
	return errors.Is(err, api.ErrDryRunFailed) || (api.IsTransient(err) && api.Kind(err) == "")
}

// try runs the code of the apply with a client that makes dry runs.
func (r *managed[M, P]) try(ctx context.Context, s *session, i *intent, config tftypes.Value, unknown []string, earlier []api.Step) error {
	trial := s.trial(earlier...)
	if i.action == deleting || (i.action == replacing && r.name == "volume_attachment") {
		// An apply starts with these, so they see no other change. Their steps are not kept: deletions are planned in any order.
		alone := s.trial()
		if err := r.tryDelete(ctx, alone, i); err != nil || i.action == deleting {
			return weigh(asCertainty(err), alone)
		}
	}
	for name, configured := range fields(config) {
		if !configured.IsFullyKnown() && !fields(i.after.raw)[name].IsFullyKnown() {
			unknown = append(unknown, name)
		}
	}
	model, isFaithful := r.approximate(ctx, trial, i, unknown)
	if model == nil {
		return nil
	}
	var err error
	if i.action == updating {
		err = model.update(ctx, trial, r.load(ctx, trial, i.before.raw, forChanges))
	} else {
		err = r.tryCreate(ctx, trial, i, model)
	}
	if err == nil && len(trial.releasedVms) > 0 {
		s.diagnostics.AddWarning(fmt.Sprintf("%s has VMs", i), "It can only be replaced after these are deleted: "+strings.Join(trial.releasedVms, ", ")+
			". If this plan does not destroy all of them, the apply fails. Unless `plan_checks` is relaxed, it then destroys nothing.")
	}
	switch {
	case err == nil && isFaithful:
		i.steps, i.isExact = trial.Steps(), len(unknown) == 0
	case !isFaithful && api.Kind(err) != "" && !api.IsNotFound(err):
		if i.action != replacing {
			return nil
		}
		return doubt{fmt.Errorf("tried without %s, which only the apply knows: %w", strings.Join(unknown, ", "), err)}
	case api.Kind(err) != "" && i.action != replacing && s.plan.mayLackChange(i):
		return doubt{err}
	case api.Kind(err) == "failed_precondition" && i.action == updating && isTrue(fields(i.after.raw)["ha"]) && !isTrue(fields(i.before.raw)["ha"]):
		// The apply may detach its local volumes first.
		return doubt{err}
	case api.IsNotFound(err) && i.action == creating && r.attributes["project"] != nil:
		// Another provider block may create the project.
		if _, missing := s.GetProject(ctx, cmp.Or(r.projectOf(ctx, s, model), s.defaultProject)); api.IsNotFound(missing) {
			return doubt{err}
		}
	}
	return weigh(err, trial)
}

// asCertainty is for the refusal of a deletion, which an apply does before its other changes.
func asCertainty(err error) error {
	if isContention(err) {
		return certainty{err}
	}
	return err
}

// weigh turns the refusals that say little about the apply into doubts.
func weigh(err error, trial *session) error {
	// A plan may be made with read-only credentials.
	isReadOnly := api.Kind(err) == "permission_denied" && len(trial.Steps()) == 0
	if isReadOnly || slices.Contains([]string{"unavailable", "deadline_exceeded", "internal"}, api.Kind(err)) {
		return doubt{err}
	}
	return err
}

// approximate returns the planned model without its unknown attributes, or nil if it cannot do without them.
func (r *managed[M, P]) approximate(ctx context.Context, s *session, i *intent, unknown []string) (model P, isFaithful bool) {
	all := fields(i.after.raw)
	for _, name := range unknown {
		if i.action == updating && references[r.name][name].bond != dependent {
			all[name] = fields(i.before.raw)[name]
		} else if name == "project" || r.schema().Attributes[name].IsRequired() {
			return nil, false
		} else if name == "image" && i.action == replacing {
			all[name] = tftypes.NewValue(tftypes.String, s.formerImage(ctx, fields(i.before.raw)))
		} else {
			all[name] = tftypes.NewValue(all[name].Type(), nil)
		}
	}
	model, isFaithful = r.load(ctx, s, tftypes.NewValue(i.after.raw.Type(), all), forChanges), true
	if s.diagnostics.HasError() {
		return nil, false
	}
	partial, canSubstitute := any(model).(substituting)
	for _, name := range unknown {
		isFaithful = canSubstitute && partial.substitute(name) && isFaithful
	}
	return model, isFaithful
}

// formerImage stands in for an image that does not exist yet.
func (s *session) formerImage(ctx context.Context, state map[string]tftypes.Value) *string {
	found, _ := s.findImage(ctx, textIn(state, "project"), cmp.Or(textIn(state, "image_id"), textIn(state, "image")))
	return nonZero(value(found).Name)
}

func (r *managed[M, P]) tryDelete(ctx context.Context, s *session, i *intent) error {
	old := r.decode(ctx, i.before.raw, s.diagnostics)
	var err error
	if used, hasUsers := any(old).(releasing); hasUsers && i.action == replacing {
		err = used.release(ctx, s)
	}
	if err == nil {
		err = r.delete(ctx, s, old)
	}
	canBeInUse := r.name != "vm" && r.name != "volume_attachment"
	if (canBeInUse && api.Kind(err) == "failed_precondition") || api.Kind(err) == "conflict" {
		// What uses it may be deleted first.
		return api.ErrNoDryRun
	}
	return err
}

func (r *managed[M, P]) tryCreate(ctx context.Context, s *session, i *intent, model P) error {
	live := s.cluster.session(s.diagnostics)
	existing, err := r.existing(ctx, live, model)
	if err != nil {
		return err
	}
	if existing != nil && *existing.base().ID != i.id() {
		i.holder = *existing.base().ID
		if own := s.plan.intentOf(r.name, i.holder); i.action == creating && (own == nil || own.action == deleting) {
			raw := r.encode(ctx, existing, s.diagnostics)
			i.action, i.takesOver, i.before = replacing, true, r.version(ctx, live, raw, raw)
		}
	}
	if s.isReplacement = i.action == replacing; s.isReplacement {
		err = r.tryDelete(ctx, s, i)
	}
	isKept := api.Kind(err) != "" || isTrue(fields(i.before.raw)["deletion_protection"])
	if i.takesOver && isKept && !s.plan.isInState(r.name, i.holder) {
		i.giveUpTakeover()
		return errExists
	}
	if err == nil {
		return r.create(ctx, s, model)
	}
	if !errors.Is(err, api.ErrNoDryRun) {
		return asCertainty(err)
	}
	// The old resource is still there, so only the refusals count that it cannot cause.
	if existing != nil && *existing.base().ID != i.id() {
		return errExists
	}
	if refusal := model.create(ctx, s); slices.Contains([]string{"", "not_found", "invalid_argument"}, api.Kind(refusal)) {
		return cmp.Or(refusal, err)
	}
	return err
}

// eachVm stops at the first error.
func (s *session) eachVm(ctx context.Context, project string, visit func(*api.Vm) error) error {
	all, err := s.AllVms(ctx, project)
	for index := 0; err == nil && index < len(all); index++ {
		err = visit(&all[index])
	}
	return err
}

func (s *session) releaseVm(ctx context.Context, project, name string) error {
	s.releasedVms = append(s.releasedVms, name)
	_, err := s.DeleteVM(ctx, project, name)
	return err
}
