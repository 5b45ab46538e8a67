package provider

// The check of one resource's change, by a dry run on the server.

import (
"cmp"
"context"
"errors"
"fmt"
"slices"

"github.com/hashicorp/terraform-plugin-framework/diag"
"github.com/hashicorp/terraform-plugin-go/tftypes"

"hearth.internal/sdk/api"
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

const checkHint = "\n\nNothing has been changed. If the apply makes this possible in a way that the provider cannot see, such as by " +
"deleting another resource or with -replace, apply in two steps or set HEARTH_PLAN_CHECKS=warn."

func (r *managed[M, P]) check(ctx context.Context, s *session, i *intent, config tftypes.Value) {
p := &s.cluster.plan
var err error
if s.planChecks != "off" {
if i.action != keeping && !p.isUnchecked {
err = r.try(ctx, s, i, config)
}
err = cmp.Or(p.conflict(i), err)
}
switch {
case p.isApplying.Load():
case i.destroys() && isTrue(fields(i.before.raw)["deletion_protection"]):
s.diagnostics.AddError(fmt.Sprintf("%s has deletion protection", i),
"The plan would destroy it. To allow that, first apply `deletion_protection = false` alone, or turn it off with the CLI.")
case err == nil || errors.Is(err, api.ErrNoDryRun):
case isOutage(err):
p.isUnchecked = true
s.diagnostics.AddWarning("The plan is not checked", "The cluster is unavailable, or too old for dry runs.\n\n"+err.Error())
// A plan may be made with fewer permissions than its apply.
case s.planChecks == "warn" || api.Kind(err) == "permission_denied" || errors.As(err, new(doubt)):
s.diagnostics.AddWarning(fmt.Sprintf("The change of %s may fail", i), err.Error())
default:
s.diagnostics.AddError(fmt.Sprintf("The change of %s would fail", i), err.Error()+checkHint)
}
}

func isOutage(err error) bool {
return errors.Is(err, api.ErrDryRunFailed) || (api.IsTransient(err) && api.Kind(err) == "")
}

// try runs the code of the apply with a client that makes dry runs.
func (r *managed[M, P]) try(ctx context.Context, s *session, i *intent, config tftypes.Value) error {
unknown := s.plan.link(i)
// The warnings of an apply describe what has happened.
trial := *s
trial.Client, trial.diagnostics = s.DryRun(s.plan.stepsBefore(i)...), new(diag.Diagnostics)
if i.action == deleting {
// Its steps are not kept: nothing makes the apply delete it before the other changes.
return r.tryDelete(ctx, &trial, i)
}
for name, configured := range fields(config) {
if !configured.IsFullyKnown() && !fields(i.after.raw)[name].IsFullyKnown() {
unknown = append(unknown, name)
}
}
model, isFaithful := r.approximate(ctx, &trial, i, unknown)
if model == nil {
return nil
}
var err error
if i.action == updating {
err = model.update(ctx, &trial, r.load(ctx, &trial, i.before.raw, forChanges))
} else {
err = r.tryCreate(ctx, &trial, i, model)
}
switch {
case err == nil && isFaithful:
i.steps, i.isExact = trial.Steps(), len(unknown) == 0
case (api.IsTransient(err) && !isOutage(err)) || api.Kind(err) == "internal":
return doubt{err}
case !isFaithful && api.Kind(err) != "" && !api.IsNotFound(err):
return nil
case api.IsNotFound(err) && i.action == creating && r.attributes["project"] != nil:
// Another provider block may create the project.
if _, missing := s.GetProject(ctx, cmp.Or(r.projectOf(ctx, s, model), s.defaultProject)); api.IsNotFound(missing) {
return doubt{err}
}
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

func (r *managed[M, P]) tryDelete(ctx context.Context, s *session, i *intent) error {
old := r.decode(ctx, i.before.raw, s.diagnostics)
var err error
if used, hasUsers := any(old).(releasing); hasUsers && i.action == replacing {
err = used.release(ctx, s)
}
if err == nil {
err = r.delete(ctx, s, old)
}
if api.Kind(err) == "failed_precondition" || api.Kind(err) == "conflict" {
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
if i.action == creating && existing != nil && s.plan.isInState(r.name, *existing.base().ID) {
raw := r.encode(ctx, existing, s.diagnostics)
i.action, i.seemsTainted, i.before = replacing, true, r.version(ctx, live, raw, raw)
}
if s.isReplacement = i.action == replacing; s.isReplacement {
err = r.tryDelete(ctx, s, i)
}
if err == nil {
return r.create(ctx, s, model)
}
if !errors.Is(err, api.ErrNoDryRun) {
return err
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
