package provider

// The review of a plan as a whole. Terraform plans unrelated resources in any order and does not say which is the last. So a
// refusal that another change may resolve is only a warning, and is tried again as the plan grows. What is still refused at the
// end is in the plan's record, and stops the apply from deleting anything.

import (
	"context"
	"fmt"
	"reflect"
	"slices"

	"hearth.internal/sdk/api"
)

// A pending change was refused, but may succeed with the rest of the plan.
type pending struct {
	// Nil once it is resolved.
	refusal error
	// What it was last tried after, and the requests that were then accepted.
	earlier, steps []api.Step
	isTried        bool
	// The deletions that it then relied on.
	assumed []*intent
	// How many accepted changes the plan had. A later one may take what this one needs.
	changes int
}

// A removal is the dry run of a deletion alone.
type removal struct {
	steps []api.Step
	err   error
}

// review brings the plan's record up to date.
func (p *plan) review(ctx context.Context, s *session) {
	var now record
	// Without a refresh, a new resource may replace a tainted one that the provider never sees.
	isBlind := p.isUnrefreshed && slices.ContainsFunc(p.intents, (*intent).isNew)
	if deletions := p.deletions(ctx, s); len(deletions) > 0 && !isBlind {
		if refused, err := p.firstRefusal(ctx, deletions); err != nil {
			now.Refusal = fmt.Sprintf("The change of %s would fail: %v", refused, err)
		}
		now.noteDeletions(p, deletions)
	}
	if reflect.DeepEqual(now, p.saved) {
		return
	}
	p.saved = now
	if err := now.save(p.id); err != nil {
		s.diagnostics.AddWarning("The apply will not be checked", "It may destroy resources and then fail.\n\n"+err.Error())
	}
}

// deletions returns what the apply destroys, if the plan ends here.
func (p *plan) deletions(ctx context.Context, s *session) (all []*intent) {
	planned, hasNew := map[key]bool{}, map[string]bool{}
	for _, i := range p.intents {
		if i.isNew() {
			hasNew[i.kind] = true
			continue
		}
		planned[keyOf(i.kind, "", i.id())] = true
		if i.destroys() {
			all = append(all, i)
		}
	}
	// A tainted resource is refreshed, but only its successor is planned.
	p.refreshed.Range(func(id, entry any) bool {
		if found := entry.(*stateEntry); !planned[id.(key)] && hasNew[found.kind] {
			if found.deletion == nil {
				found.deletion = found.planDeletion(ctx, s)
			}
			all = append(all, found.deletion)
		}
		return true
	})
	return all
}

func (p *plan) firstRefusal(ctx context.Context, deletions []*intent) (*intent, error) {
	isWithdrawn := func(deletion *intent) bool { return !slices.Contains(deletions, deletion) }
	isOutdated := func(i *intent) bool {
		return i.pending.refusal != nil || i.pending.changes != p.changes() || !slices.Contains(p.intents, i) ||
			slices.ContainsFunc(i.pending.assumed, isWithdrawn)
	}
	if slices.ContainsFunc(p.resolved, isOutdated) {
		for _, i := range p.resolved {
			i.postpone(i.refusal)
		}
		p.resolved = nil
	}
	var open []*intent
	for _, i := range p.intents {
		isHolder := func(other *intent) bool { return other.kind == i.kind && other.id() == i.holder }
		if i.takesOver && !slices.ContainsFunc(deletions, isHolder) {
			return i, errExists
		}
		if i.pending != nil && i.pending.refusal != nil {
			open = append(open, i)
		}
	}
	// An update may free what another one needs. A creation frees nothing, so the first that is refused decides.
	for count := 0; count != len(open); {
		count = len(open)
		open = slices.DeleteFunc(open, func(i *intent) bool { return i.action == updating && p.resolves(ctx, i, deletions) })
	}
	for _, i := range open {
		if !p.resolves(ctx, i, deletions) {
			return i, i.pending.refusal
		}
	}
	return nil, nil
}

// resolves tries a pending change after all others. If the outcome cannot be known, the change counts as possible.
func (p *plan) resolves(ctx context.Context, i *intent, deletions []*intent) bool {
	var earlier []api.Step
	isUnknown, isDeleted := p.mayLackChange(i), map[key]bool{}
	for _, other := range p.intents {
		earlier = append(earlier, other.steps...)
		if other.action == replacing && len(other.steps) > 0 {
			isDeleted[key{other.kind, "", other.id()}] = true
		}
		isUntried := other.action == updating && !other.isExact && other.steps == nil && other.pending == nil
		isUnknown = isUnknown || (isUntried && other.kind == i.kind)
	}
	for _, other := range deletions {
		if isDeleted[key{other.kind, "", other.id()}] {
			continue
		}
		if other.removal == nil {
			other.removal = other.tryRemoval(ctx)
		}
		earlier = append(earlier, other.removal.steps...)
		isUnknown = isUnknown || (other != i && other.kind == i.kind && other.removal.err != nil && api.Kind(other.removal.err) == "")
	}
	for _, other := range p.resolved {
		earlier = append(earlier, other.pending.steps...)
	}
	for index := range earlier {
		// Deletions overlap: that of a network includes those of its VMs.
		earlier[index].Optional = true
	}
	if !isUnknown && i.pending.isTried && reflect.DeepEqual(earlier, i.pending.earlier) {
		return false
	}
	i.pending = &pending{earlier: earlier, isTried: true, assumed: deletions, changes: p.changes()}
	if !isUnknown {
		steps, err := i.retry(ctx, earlier)
		if isContention(err) || (api.Kind(err) != "" && api.Kind(err) == api.Kind(i.refusal)) {
			i.pending.refusal = err
			return false
		}
		i.pending.steps = steps
	}
	p.resolved = append(p.resolved, i)
	return true
}

func (p *plan) changes() (count int) {
	for _, i := range p.intents {
		count += min(len(i.steps), 1)
	}
	return count
}
