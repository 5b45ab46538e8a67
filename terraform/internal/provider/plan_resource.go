package provider

// The plan of one resource: what it does, and how it follows the resources that it names.

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// A model whose ID follows from its name. A plan shows that ID, so that the references to it can be checked.
type predictable interface{ predictID(*session) string }

func (r *managed[M, P]) ModifyPlan(ctx context.Context, request resource.ModifyPlanRequest, response *resource.ModifyPlanResponse) {
	s, p := r.cluster.session(&response.Diagnostics), &r.cluster.plan
	p.queued.Add(1)
	p.Lock()
	p.queued.Add(-1)
	defer p.Unlock()
	ctx, cancel := context.WithTimeout(ctx, defaultTimeouts["read"])
	defer cancel()
	state, config, planned := request.State.Raw, request.Config.Raw, &response.Plan.Raw
	replacedBy := takePrivate[[]string](ctx, response.Private, replacedByKey)
	firstHalf := p.take(takePrivate[string](ctx, response.Private, intentKey))
	if !state.IsNull() && !planned.IsNull() {
		*planned = r.withoutRespelling(ctx, s, state, config, *planned)
	}
	if state.IsNull() || planned.IsNull() {
		setPrivate(ctx, response.Private, planKey, p.id)
	}
	i := r.newIntent(ctx, s, keeping, state)
	i.after = r.version(ctx, s, *planned, config)
	p.isUnrefreshed = p.isUnrefreshed || (!state.IsNull() && !p.isInState(r.name, i.id()))
	// `destroy` first plans the configuration, and discards the result.
	isChecked := !p.isApplying.Load() && (planned.IsNull() || !command().Destroys)
	switch {
	case planned.IsNull():
		i.action = deleting
	case !state.IsNull():
		p.keepBlock(i)
		i.token = rand.Text()
		setPrivate(ctx, response.Private, intentKey, i.token)
		isChanged := func(name string) bool { return !fields(*planned)[name].Equal(fields(state)[name]) }
		if slices.ContainsFunc(replacedBy, isChanged) || p.followReplacements(i, response) {
			// Terraform calls again without the state, and then shows only errors.
			if isChecked {
				s.diagnostics.Append(r.checkReplacement(ctx, s, i, config).Warnings()...)
			}
			i.after = version{}
			p.intents = append(p.intents, i)
			return
		}
		if !planned.Equal(state) {
			i.action, s.adopts = updating, isImported(ctx, response.Private)
		}
	case firstHalf != nil:
		i.action, i.before = replacing, firstHalf.before
	default:
		i.action = creating
	}
	if isChecked && !s.diagnostics.HasError() {
		r.check(ctx, s, i, config)
		// Not before the warning has been shown.
		p.isUnchecked = p.isUnchecked || (i.metOutage && firstHalf == nil)
		p.intents = append(p.intents, i)
		if s.planChecks == "error" && !command().Destroys && p.queued.Load() == 0 {
			p.review(ctx, s)
		}
	}
	// An ID that passes to a new resource stays unknown, so that those that refer to it are replaced too.
	if i.isNew() && i.holder == "" {
		if id := r.predictedID(ctx, s, i.after.raw, config); id != "" && !p.isInState(r.name, id) {
			*planned = withText(*planned, "id", id)
		}
	}
}

func (r *managed[M, P]) newIntent(ctx context.Context, s *session, action action, state tftypes.Value) *intent {
	i := &intent{kind: r.name, action: action, before: r.version(ctx, s, state, state)}
	i.tryRemoval = func(ctx context.Context) *removal {
		trial := s.trial()
		err := r.tryDelete(ctx, trial, &intent{action: replacing, before: i.before})
		return &removal{trial.Steps(), err}
	}
	return i
}

func (p *plan) isInState(kind, id string) bool {
	_, exists := p.refreshed.Load(keyOf(kind, "", id))
	return exists
}

// withoutRespelling ignores a change between a name and an ID, and drops an update of only computed attributes.
func (r *managed[M, P]) withoutRespelling(ctx context.Context, s *session, state, config, plan tftypes.Value) tftypes.Value {
	if plan.Equal(state) {
		return state
	}
	before, after, configured := fields(state), fields(plan), fields(config)
	isChanged := func(name string, _ reference) bool {
		return after[name].IsFullyKnown() && !after[name].Equal(before[name])
	}
	// An ID that cannot be looked up counts as a change.
	quiet := s.cluster.session(new(diag.Diagnostics))
	oldNames, newNames := fields(quiet.resolve(ctx, r.name, state, isChanged)), fields(quiet.resolve(ctx, r.name, plan, isChanged))
	isUpdate := false
	for name, planned := range after {
		if newNames[name].Equal(oldNames[name]) && !s.plan.takesAway(r.name, name, before) {
			after[name] = before[name]
		} else if !planned.Equal(before[name]) && (planned.IsKnown() || !configured[name].IsNull()) {
			isUpdate = true
		}
	}
	if !isUpdate {
		return state
	}
	return tftypes.NewValue(plan.Type(), after)
}

// followReplacements gives a reference by name the effect of one by ID. It tells whether the resource must be replaced.
func (p *plan) followReplacements(i *intent, response *resource.ModifyPlanResponse) bool {
	for _, u := range i.after.uses {
		other := p.replacementOf(u)
		_, wasCreated := p.created.Load(keyOf(u.kind, u.project, u.text))
		if u.bond == reattached && (other != nil || wasCreated) {
			response.Plan.Raw = withText(response.Plan.Raw, "vm_id", tftypes.UnknownValue)
		}
		if u.bond == dependent && other != nil && !p.isApplying.Load() {
			// A refusal would also hit `replace_triggered_by`, which a provider cannot see.
			if i.kind == "vm" {
				if other.takesOver && !p.seemsTainted(other) {
					continue
				}
				response.Diagnostics.AddWarning(fmt.Sprintf("%s is replaced together with %s", i, other),
					"The VM goes to the trash with its root disk. To keep it, undo that change.")
			}
			response.Plan.Raw = withText(response.Plan.Raw, "id", tftypes.UnknownValue)
			response.RequiresReplace.Append(path.Root("id"))
			return true
		}
	}
	return false
}

func (r *managed[M, P]) predictedID(ctx context.Context, s *session, raw, config tftypes.Value) string {
	if _, isPredictable := any(new(M)).(predictable); !isPredictable {
		return ""
	}
	identity := fields(r.encode(ctx, new(M), s.diagnostics))
	for _, name := range []string{"project", "name", "visibility"} {
		if configured, exists := fields(config)[name]; exists && !configured.IsKnown() {
			return ""
		} else if exists {
			identity[name] = fields(raw)[name]
		}
	}
	return any(r.decode(ctx, tftypes.NewValue(raw.Type(), identity), s.diagnostics)).(predictable).predictID(s)
}

func (r *managed[M, P]) version(ctx context.Context, s *session, raw, config tftypes.Value) version {
	if raw.IsNull() {
		return version{}
	}
	v := version{raw: s.resolve(ctx, r.name, raw, forLookups)}
	all, project := fields(v.raw), ""
	if configured, exists := fields(config)["project"]; exists && !configured.IsKnown() {
		return v
	} else if project = textIn(all, "project"); exists && r.attributes["project"].IsOptional() {
		project = cmp.Or(project, s.defaultProject)
	}
	add := func(project, name string) {
		if name != "" {
			v.keys = append(v.keys, keyOf(r.name, project, name))
		}
	}
	add("", cmp.Or(textIn(all, "id"), r.predictedID(ctx, s, v.raw, config)))
	// A private zone may have the name of a public one.
	if r.name != "dns_zone" {
		add(project, textIn(all, "name"))
	}
	// A public image is in every project.
	if isTrue(all["public"]) {
		add("", textIn(all, "name"))
	}
	mapReferences(r.name, v.raw, func(attribute string, to reference, text string) string {
		v.uses = append(v.uses, use{to, attribute, project, text})
		return text
	})
	return v
}

// takesAway tells whether the plan ends the name or ID that a reference has in the state.
func (p *plan) takesAway(kind, attribute string, state map[string]tftypes.Value) bool {
	to, isReference := references[kind][attribute]
	u := use{to, attribute, textIn(state, "project"), textIn(state, attribute)}
	return isReference && slices.ContainsFunc(p.intents, func(i *intent) bool { return u.names(i.before.keys) && !u.names(i.after.keys) })
}
